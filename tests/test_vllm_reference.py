"""The kept answers of vLLM's reference servers are used only where the server would give the same."""

import io

import pytest

from tests.vllm import servers
from tests.vllm.reference import Reference
from tests.vllm.servers import Answer


class CachingServer:
    """Its answer says whether it has seen the prompt."""

    def __init__(self):
        self.seen = []

    def wait_ready(self):
        pass

    def post(self, _path):
        self.seen.clear()
        return io.BytesIO()

    def ask(self, prompt, max_tokens):
        self.seen.append(prompt)
        return Answer(prompt[:max_tokens], 0.0, self.seen.count(prompt) - 1, "length")


@pytest.fixture
def started():
    return []


@pytest.fixture
def reference(tmp_path, monkeypatch, started):
    monkeypatch.setenv("KVMESH_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(servers, "PYTHON", str(tmp_path / "venv/bin/python"))
    (tmp_path / "model").mkdir()

    def start():
        started.append(CachingServer())
        return started[-1]

    return lambda *flags: Reference(start, tmp_path, flags)


def test_the_same_requests_start_no_second_server(reference, started):
    for plain in (reference() for _ in range(2)):
        assert [plain.ask([1]).cached, plain.ask([1]).cached] == [0, 1]
        plain.reset_prefix_cache()
        assert plain.ask([1]).cached == 0

    assert len(started) == 1


def test_a_new_request_is_answered_after_the_earlier_ones(reference, started):
    reference().ask([1])
    plain = reference()

    assert [plain.ask([1]).cached, len(started)] == [0, 1]
    assert [plain.ask([1]).cached, len(started)] == [1, 2]


@pytest.mark.parametrize("changed", ["model/weights", "venv/lib/python3/site-packages/vllm-9.dist-info", "flags"])
def test_another_setup_has_other_answers(reference, started, tmp_path, changed):
    reference().ask([1])
    (tmp_path / changed).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / changed).write_text("new")

    reference(*["--new"] * (changed == "flags")).ask([1])
    assert len(started) == 2

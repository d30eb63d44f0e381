"""Recorded responses of the reference vLLM servers are reused only if a live server would respond identically."""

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


def test_repeated_request_sequence_is_served_from_the_recording(reference, started):
    for plain in (reference() for _ in range(2)):
        assert [plain.ask([1]).cached, plain.ask([1]).cached] == [0, 1]
        plain.reset_prefix_cache()
        assert plain.ask([1]).cached == 0

    assert len(started) == 1


def test_unrecorded_request_starts_a_server_and_replays_earlier_requests_first(reference, started):
    reference().ask([1])
    plain = reference()

    assert [plain.ask([1]).cached, len(started)] == [0, 1]
    assert [plain.ask([1]).cached, len(started)] == [1, 2]


@pytest.mark.parametrize("changed", ["model/weights", "venv/lib/python3/site-packages/vllm-9.dist-info", "flags"])
def test_changed_weights_vllm_version_or_flags_invalidate_the_recording(reference, started, tmp_path, changed):
    reference().ask([1])
    (tmp_path / changed).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / changed).write_text("new")

    reference(*["--new"] * (changed == "flags")).ask([1])
    assert len(started) == 2

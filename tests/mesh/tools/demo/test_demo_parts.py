"""The parts of the demo: its child processes, its model, and its output."""

from __future__ import annotations

import io
import socket
import tempfile
from pathlib import Path

import pytest
from rich.console import Console

from kvmesh.base.errors import SettingsError
from kvmesh.tools.demo import document, model
from kvmesh.tools.demo.account import Narrator, seconds, size_of
from kvmesh.tools.demo.children import Children, DemoError
from kvmesh.tools.demo.main import has_succeeded
from kvmesh.tools.demo.story import facts_of

TALK = """
import json, sys
print(json.dumps({"hello": 1}), flush=True)
print("not a document", flush=True)
for line in sys.stdin:
    command = json.loads(line)
    if command == {"do": "fail"}:
        sys.exit("it broke")
    print(json.dumps({"heard": command}), flush=True)
"""


# --- children ---
@pytest.mark.slow  # starts an interpreter
def test_child_exchanges_json_lines_and_is_cleaned_up() -> None:
    with Children() as children:
        folder = children.folder
        child = children.start("talker", "-c", TALK)
        assert child.expect(10) == {"hello": 1}
        child.send({"do": "something"})
        assert child.expect(10) == {"heard": {"do": "something"}}
        assert child.receive(0.01) is None
        pid = child._process.pid
    assert not Path("/proc", str(pid)).exists()
    assert not folder.exists()


@pytest.mark.slow  # starts an interpreter
def test_unexpected_child_exit_is_reported_with_log_tail() -> None:
    with Children() as children:
        child = children.start("talker", "-c", TALK)
        child.expect(10)
        child.send({"do": "fail"})
        for _ in range(2):
            with pytest.raises(DemoError, match=r"talker exited unexpectedly with code 1.*\n +it broke"):
                child.expect(10)
        with pytest.raises(DemoError, match="it broke"):
            child.send({})


@pytest.mark.slow  # starts an interpreter
def test_waiting_for_silent_child_times_out() -> None:
    with Children() as children:
        child = children.start("sleeper", "-c", "import sys; sys.stdin.read()")
        with pytest.raises(DemoError, match="sleeper did not respond within"):
            child.expect(0.05)


@pytest.mark.slow  # starts an interpreter
def test_killed_and_unresponsive_children_are_reaped() -> None:
    stubborn = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('{}', flush=True); input()"
    with Children() as children:
        killed, other = (children.start(name, "-c", stubborn) for name in ("killed", "other"))
        assert killed.expect(10) == other.expect(10) == {}
        children.kill(killed)
        assert not Path("/proc", str(killed._process.pid)).exists()
        other.ask_to_end()
        other.end(0.05)
        assert not Path("/proc", str(other._process.pid)).exists()


# --- the model ---
def test_model_cache_folder_follows_environment_variables(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("KVMESH_CACHE", str(tmp_path / "here"))
    assert model.cache_folder() == tmp_path / "here"
    monkeypatch.delenv("KVMESH_CACHE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert model.cache_folder() == tmp_path / "kvmesh"
    monkeypatch.delenv("XDG_CACHE_HOME")
    assert model.cache_folder() == Path.home() / ".cache" / "kvmesh"


def test_a_folder_without_a_model_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"config\.json"):
        model.given_model(str(tmp_path))
    (tmp_path / "config.json").write_text("{}")
    assert model.given_model(str(tmp_path)) == tmp_path


def test_missing_package_error_names_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "find_spec", lambda name: None)
    with pytest.raises(SettingsError, match=r"kvmesh\[demo\]"):
        model.check_packages()


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[str]:
    """A fake of Hugging Face, and an empty cache. Returns the names of the files that were requested."""
    asked: list[str] = []

    def download(repository: str, name: str, local_dir: Path) -> None:
        asked.append(name)
        local_dir.mkdir(parents=True, exist_ok=True)
        (local_dir / name).write_text(repository)

    monkeypatch.setenv("KVMESH_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    return asked


def test_model_in_hugging_face_cache_is_not_downloaded_again(hub: list[str], tmp_path: Path) -> None:
    repository = tmp_path / "hub" / f"models--{model.REPOSITORY.replace('/', '--')}"
    (snapshot := repository / "snapshots" / "abc").mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text("abc")
    for name in model.FILES:
        assert model.kept_model() is None
        (snapshot / name).touch()
    assert (model.download_model(), hub) == (snapshot, [])


def test_the_model_is_downloaded_once_and_kept(hub: list[str], tmp_path: Path) -> None:
    assert model.kept_model() is None
    folder = model.download_model()
    assert folder == model.kept_model() == model.download_model() == tmp_path / "cache" / "SmolLM2-135M-Instruct"
    assert hub == list(model.FILES)
    (folder / "model.safetensors").unlink()
    assert model.kept_model() is None


@pytest.mark.parametrize("error", [OSError("No space left on device"), ValueError("a bad setting\nand more")])
def test_failed_model_download_suggests_an_alternative(
    hub: list[str], monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def download(repository: str, name: str, local_dir: Path) -> None:
        raise error

    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    reason = str(error).partition("\n")[0]
    with pytest.raises(SettingsError, match=rf"{reason}\. Try again, or give the directory .* with --model$"):
        model.download_model()


# --- the output ---
def account_of(width: int, *, terminal: bool = False) -> tuple[Narrator, io.StringIO]:
    out = io.StringIO()
    return Narrator(Console(file=out, width=width, force_terminal=terminal, highlight=False)), out


ANSWER = {
    "text": "A long answer that goes on and on " * 4,
    "ttft_s": 0.41,
    "tokens_reused": 2048,
    "prompt_tokens": 2069,
    "bytes_moved": 94371840,
    "load_s": 0.2,
}


@pytest.mark.parametrize("width", [80, 120])
@pytest.mark.parametrize("terminal", [False, True])
def test_demo_output_fits_console_width(width: int, terminal: bool) -> None:
    account, out = account_of(width, terminal=terminal)
    account.chapter("1  A chapter")
    account.question("A question?")
    with account.under_way("waiting") as under_way:
        under_way.step(1, 3, "a description that is far too long for the line " * 3)
        under_way.text("an answer begins")
    account.answer(ANSWER, facts_of(ANSWER))
    account.times([("B without the mesh", 4.2), ("B, fetched from A", 0.41)])
    account.map(
        [{"name": "A", "role": "agent", "state": "alive"}, {"name": "c", "role": "controller", "state": "failed"}],
        {"A": {"chunks": 18, "bytes": 101 << 20}},
    )
    account.verdict(True, "the same")
    account.verdict(False, "not the same")
    plain = Console(file=io.StringIO(), width=width)
    lines = plain.render_str(out.getvalue()).plain.splitlines() if not terminal else []
    assert all(len(line) <= width for line in lines)
    text = out.getvalue()
    assert "10.2 x faster" in text
    assert "101.0 MiB" in text
    if not terminal:
        assert "far too long" not in text, "a bar is not for pipes"
        assert "an answer begins" not in text
        assert "\x1b" not in text


def test_answer_summary_reports_reused_and_fetched_tokens() -> None:
    assert facts_of(ANSWER) == "reused 2,048 of 2,069 tokens, fetched 90.0 MiB in 200 ms (450.0 MiB/s)"
    assert facts_of(ANSWER | {"bytes_moved": 0}) == "reused 2,048 of 2,069 tokens"
    assert facts_of(ANSWER | {"tokens_reused": 0}) == "prefilled all 2,069 tokens"


@pytest.mark.parametrize(("value", "text"), [(0.0451, "45 ms"), (0.9994, "999 ms"), (4.214, "4.21 s")])
def test_durations_are_human_readable(value: float, text: str) -> None:
    assert seconds(value) == text


@pytest.mark.parametrize(("value", "text"), [(7, "7 B"), (2048, "2.0 KiB"), (3 << 20, "3.0 MiB"), (5 << 30, "5.0 GiB")])
def test_sizes_are_human_readable(value: int, text: str) -> None:
    assert size_of(value) == text


def test_demo_document_has_over_1400_words_and_bounded_line_length() -> None:
    assert len(document.DOCUMENT.split()) > 1400
    assert max(map(len, document.DOCUMENT.splitlines())) <= 112


@pytest.mark.slow  # starts a process
def test_children_get_no_setting_of_the_users_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("JOIN", "DISK", "CONFIG", "KEY_FILE", "DEBUG"):
        monkeypatch.setenv(f"KVMESH_{name}", "1")

    with Children(inherited=["KVMESH_KEY_FILE"]) as children:
        variables = children.start("child", "-c", "import json, os; print(json.dumps(dict(os.environ)))").expect(30)

    names = {name for name in variables if name.startswith("KVMESH_")}
    assert names - {"KVMESH_CACHE", "KVMESH_PLAIN"} == {"KVMESH_KEY_FILE", "KVMESH_DEBUG", "KVMESH_CONFIG"}
    assert variables["KVMESH_CONFIG"] == "/dev/null"


@pytest.mark.parametrize("name_length", [1, 20, 120])
def test_children_can_have_sockets_whatever_the_temporary_folder(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name_length: int
) -> None:
    (folder := tmp_path / ("x" * name_length)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))

    with Children() as children, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(children.folder / "gpu-check.sock"))
        assert Path(listener.getsockname()).is_socket()


@pytest.mark.parametrize(
    "failure",
    [
        {"tokens_reused": 0},
        {"answers_equal": False},
        {"survived_kill": False},
        {"mesh_errors": ["no agent"]},
        {"after_restart": {"tokens_reused": 0, "answers_equal": True}},
        {"after_restart": {"tokens_reused": 1536, "answers_equal": False}},
    ],
)
def test_demo_fails_if_any_step_reuses_nothing_or_changes_the_output(failure: dict[str, object]) -> None:
    reused = {"tokens_reused": 1536, "answers_equal": True}
    figures = reused | {"survived_kill": True, "mesh_errors": [], "after_restart": reused}

    assert (has_succeeded(figures), has_succeeded(figures | failure)) == (True, False)

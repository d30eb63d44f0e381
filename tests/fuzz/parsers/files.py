"""The files that kvmesh reads, each with a damaged or changed part.

stored_disk   an agent starts on a released version's disk and state folder, and never returns a wrong byte
trace         ``kvmesh replay`` of a trace or a request log
request_log   ``kvmesh breaks`` of a request log
config        the TOML file of ``kvmesh agent``, which is parsed but starts nothing

A command never reports an internal error, and writes no control character to the terminal.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

import kvmesh.cli.inputs.trace_files
import kvmesh.prompts.breaks.log
import kvmesh.prompts.gateway_logs
import kvmesh.prompts.records
import kvmesh.prompts.sharegpt
from kvmesh.agent import process as agent_process
from kvmesh.cli import main
from kvmesh.cli.app import app
from kvmesh.cli.output.printing import ERROR
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.views import MapQuery, NodesQuery, ProblemsQuery, TopQuery
from tests.mesh.agent.tiers.purge_targets import SPACES
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.support import content
from tests.support.agents import LocalAgents
from tests.transport.ends import LONG_S

from .choices import Case, Choices
from .values import any_json, changed_json, words_in

STORED = Path(__file__).parents[2] / "compat"
COMMIT = "819b89d2"
STORED_SPACES = [SPACES[name] for name in ("chat", "acme", "acme's user", "own code")]
CHUNKS_PER_SPACE = 2
DISK_CHUNKS = 12
BINARY_FILES = ("data", "records")

ROUTER_TRACE = [json.loads(line) for line in (STORED / "trace-9605edf8.jsonl").read_text().splitlines()]
MOONCAKE_TRACE = [{"timestamp": 0, "input_length": 600, "output_length": 5, "hash_ids": [1, 2]}]
TURNS = [
    {"role": "user", "content": "word " * 60},
    {"role": "assistant", "content": "a"},
    {"role": "user", "content": "b"},
]
CHATS = [
    {"model": "m", "messages": [{"role": "system", "content": "x"}, TURNS[0]]},
    {"model": "m", "messages": [{"role": "system", "content": "\x1b[2J\x9b"}, *TURNS]},
]
HAR_REQUESTS = [{"method": "POST", "url": "/v1/messages", "postData": {"text": json.dumps(chat)}} for chat in CHATS]
LOGS = [
    CHATS,
    [{"call_type": "completion", "model_parameters": {"tools": []}, "startTime": 1.7e9, **chat} for chat in CHATS],
    [{"log": {"entries": [{"request": request} for request in HAR_REQUESTS]}}],
    [{"timestamp": "2026-01-31T12:00:00Z", "body": {"input": TURNS}, "url": "/v1/responses"}],
]
WORDS = [*words_in(kvmesh.prompts.gateway_logs, kvmesh.prompts.records, kvmesh.prompts.sharegpt), *ROUTER_TRACE[0]]

TOML = b'name = "n1"\nmemory = "64MiB"\njoin = ["127.0.0.1:1"]\nkeep-share = 0.5\nshutdown-s = 3\n[router]\nport = 1\n'
SETTINGS = ["memory", "keep-share", "shutdown-s", "mesh-port", "http-port", "label", "quota", "disk", "engine", "bulk"]
SETTING_WORDS = ["1", "1e999", "nan", "=", "1GiB", "a=1e999GiB"]
CONTROL_CHARACTER = re.compile("[\0-\x09\x0b-\x1f\x7f-\x9f]")


@contextlib.contextmanager
def open_cases(folder: Path) -> Iterator[list[Case]]:
    commands = typer.main.get_command(app)  # building it takes longer than most inputs
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command", lambda _: commands)
        patch.setattr(agent_process, "run", lambda *_: None)
        patch.setattr("kvmesh.cli.flags.node_flags.start_logging", lambda *_: None)
        patch.setattr("kvmesh.cli.entry._bug_sentence", _raise)
        patch.setattr(
            "kvmesh.node.purges.replication.CATCH_UP_S", 0.0
        )  # the state folder names a peer that never comes

        files = Files(folder)
        yield [files.stored_disk, files.trace, files.request_log, files.config]


class Files:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def stored_disk(self, choices: Choices) -> str:
        with tempfile.TemporaryDirectory(dir=self._folder) as name, LocalAgents(Path(name)) as agents:
            disk = agents.directory / "disk" / "kvmesh"
            shutil.copytree(STORED / f"state-{COMMIT}", agents.directory, dirs_exist_ok=True)
            shutil.copytree(STORED / f"disk-{COMMIT}", disk)
            shutil.copy(STORED / "purges-1", disk / "purges")
            for folder in (agents.directory, disk.parent, disk):
                folder.chmod(0o700)

            file = choices.of(sorted(path for path in agents.directory.rglob("*") if path.is_file()))
            data = file.read_bytes()
            if file.name in BINARY_FILES or choices.one_in(2):
                file.write_bytes(choices.damaged(data))
            else:
                file.write_bytes(_changed_lines(choices, [json.loads(line) for line in data.splitlines()]))

            found = _read_all_chunks(agents, disk.parent)
        return "all chunks" if found == CHUNKS_PER_SPACE * len(STORED_SPACES) else "fewer chunks"

    def trace(self, choices: Choices) -> str:
        file = self._written("trace.jsonl", _changed_lines(choices, choices.of((ROUTER_TRACE, MOONCAKE_TRACE, *LOGS))))
        return _run("replay", file, "--nodes=1", "--memory=1GiB", "--kv-bytes-per-token=1024", "--prefill=12300")

    def request_log(self, choices: Choices) -> str:
        return _run("breaks", self._written("log.jsonl", _changed_lines(choices, choices.of(LOGS))))

    def config(self, choices: Choices) -> str:
        if choices.one_in(2):
            data = choices.damaged(TOML)
        else:
            data = f"{choices.of(SETTINGS)} = {json.dumps(any_json(choices, SETTING_WORDS, depth=1))}\n".encode()
        return _run("agent", "--config", self._written("agent.toml", data))

    def _written(self, name: str, data: bytes) -> str:
        (self._folder / name).write_bytes(data)
        return str(self._folder / name)


def _changed_lines(choices: Choices, documents: list) -> bytes:
    changed = [changed_json(choices, document, WORDS) if choices.one_in(2) else document for document in documents]
    lines = "".join(json.dumps(document) + "\n" for document in changed)
    return choices.maybe_damaged(lines.encode(), 6)


def _read_all_chunks(agents: LocalAgents, disk: Path) -> int:
    """Start an agent on `disk`, and ask for its views. Returns how many chunks it has, whose bytes are checked."""
    disks = (f"{disk}:{DISK_CHUNKS * SPACE.chunk_bytes}",)
    agent = agents.start("a", memory=16 * SPACE.chunk_bytes, disks=disks, insecure=True)  # as the purges were written
    agents.wait_for(lambda: agent.disk.disks[0].state != "loading" and not agent.held.provenance.opening)

    for query in (MapQuery(), TopQuery(), NodesQuery(), ProblemsQuery()):
        agents.run(agent.node.handle(calls.CALL_PREFIX + calls.encode(query)))

    mesh = agents.mesh("a")
    return sum(content.get(mesh, space, chain(0, CHUNKS_PER_SPACE, space), LONG_S)[0] for space in STORED_SPACES)


def _run(*arguments: str) -> str:
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = main(arguments)

    text = output.getvalue()
    assert not CONTROL_CHARACTER.search(text), f"a control character in {text!r}"
    return "refused" if code == ERROR else "accepted"


def _raise(error: Exception) -> None:
    """In place of the one line by which a command reports an internal error."""
    raise error

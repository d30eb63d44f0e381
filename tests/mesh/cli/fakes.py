"""An in-process command runner for the CLI tests, and fakes of the clients that `kvmesh.cli.flags.options` opens."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
import typer

from kvmesh.cli import main
from kvmesh.cli.doctor.finding import Finding
from kvmesh.cli.doctor.running import check_running
from kvmesh.cli.flags import options
from kvmesh.client.cluster import ServedModel
from kvmesh.keys.namespace import Namespace
from kvmesh.node.problems.find import find_problems
from kvmesh.node.problems.state import ClusterState, NodeStats
from tests.support.responses import member_row, nodes_response

SPACE = {
    "model": "m", "revision": "r", "dtype": "float32", "layers": 1, "kv_heads": 1, "head_dim": 4, "chunk_tokens": 8
}  # fmt: skip
command_tree = functools.cache(typer.main.get_command)
"""Typer's command tree builder, cached because building the tree takes longer than running most commands."""


@dataclass(frozen=True)
class CommandResult:
    """The exit code and the output of one command."""

    code: int
    out: str
    err: str


class Cli:
    """Runs ``kvmesh`` commands in this process."""

    def __init__(self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self._capsys = capsys
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(typer.main, "get_command", command_tree)

    def __call__(self, *arguments: object, env: Mapping[str, str] | None = None) -> CommandResult:
        for name, value in (env or {}).items():
            self._monkeypatch.setenv(name, value)
        code = main([str(argument) for argument in arguments])
        captured = self._capsys.readouterr()
        return CommandResult(code, captured.out, captured.err)

    def answer(self, client: FakeClusterClient) -> None:
        """Make the commands send their cluster queries to `client`."""
        self._monkeypatch.setattr(options, "open_cluster_client", client.open)

    def connect(self, mesh: FakeAgentClient) -> None:
        """Make the commands that put, get, pin or evict chunks use the fake client `mesh` instead of a real agent."""
        self._monkeypatch.setattr(options, "open_mesh", mesh.open)


@dataclass
class FakeClusterClient:
    """A cluster client that returns the canned responses in `documents`."""

    documents: Mapping[str, Any]
    asked: list[Any] = field(default_factory=list)

    def open(self, agent: Any, controller: Any, key_file: Any = None, config: Any = None) -> FakeClusterClient:
        self.asked.append((agent, controller))
        return self

    def __enter__(self) -> FakeClusterClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.asked.append("closed")

    def _document(self, name: str) -> Any:
        document = self.documents[name]
        if isinstance(document, BaseException):
            raise document
        return document

    def nodes(self) -> Any:
        return self._document("nodes") if "nodes" in self.documents else nodes_response()

    def problems(self) -> Any:
        view = self.nodes()
        stats = {row["name"]: msgspec.convert(self.stats(), NodeStats) for row in view["nodes"][:1]}
        return find_problems(ClusterState(view, stats)) if stats else []

    def stats(self) -> Any:
        return self.documents.get("stats", {})

    def map(self, *, with_prefixes: bool = False) -> Any:
        return self._document("map")

    def top(self) -> Any:
        return self.documents.get("top", {"prefixes": []})

    def keys(self, operation: str, key: bytes = b"") -> Any:
        self.asked.append((operation, key))
        return self._document("keys")

    def locate(self, chain: Sequence[bytes]) -> Any:
        self.asked.append(list(chain))
        return self._document("locate")

    def cluster_models(self) -> Any:
        return [ServedModel(name, space, []) for name, space in self.documents.get("models", {}).items()]

    def models(self) -> Any:
        return self._document("models")

    def route(self, space: Namespace, chain: Sequence[bytes], **terms: Any) -> Any:
        self.asked.append((space, list(chain), terms))
        return self._document("route")


@dataclass(frozen=True)
class PutResult:
    """A stand-in for `kvmesh.PutResult`."""

    stored: int
    existed: int
    refused: int
    bytes_stored: int


class FakeAgentClient:
    """A fake `Mesh` (an agent's client) that stores up to `room` chunks in a dict, and records keyword arguments."""

    node = "n1"

    def __init__(self, room: int = 100) -> None:
        self.room = room
        self.chunks: dict[bytes, Any] = {}
        self.pinned: set[bytes] = set()
        self.call_options: dict[str, Any] = {}
        self.open_count = 0

    def open(self, agent: Any, config: Any = None) -> FakeAgentClient:
        self.call_options["agent"] = agent
        return self

    def __enter__(self) -> FakeAgentClient:
        self.open_count += 1
        return self

    def __exit__(self, *_: object) -> None:
        self.open_count -= 1

    def put(
        self, space: Namespace, chunks: Mapping[bytes, Callable[[Any], None]], *, pin: bool, ttl_s: Any, label: str
    ) -> PutResult:
        import torch

        self.call_options |= {"pin": pin, "ttl_s": ttl_s, "label": label}
        stored = existed = refused = 0
        for key, fill in chunks.items():
            if key in self.chunks:
                existed += 1
            elif len(self.chunks) >= self.room:
                refused += 1
            else:
                views = {
                    name: torch.empty(spec.shape, dtype=getattr(torch, spec.dtype))
                    for name, spec in space.tensors.items()
                }
                chunk = views if len(views) > 1 else next(iter(views.values()))
                fill(chunk)
                self.chunks[key] = chunk
                stored += 1
        return PutResult(stored, existed, refused, stored * space.chunk_bytes)

    def get(self, space: Namespace, chain: Sequence[bytes], *, deadline_s: float) -> FakeHit:
        self.call_options["deadline_s"] = deadline_s
        found = []
        for key in chain:
            if key not in self.chunks:
                break
            found.append(self.chunks[key])
        return FakeHit(
            found, "complete" if len(found) == len(chain) else "miss", ("absent",) * (len(chain) - len(found))
        )

    def pin(self, chain: Sequence[bytes], *, keep_s: float | None, label: str) -> int:
        self.call_options |= {"keep_s": keep_s, "label": label}
        known = self.chunks.keys() & set(chain)
        self.pinned |= known
        return len(known)

    def _ask(self, _label_copies: object) -> dict[str, Any]:
        return {"absent": []}

    def unpin(self, chain: Sequence[bytes]) -> int:
        known = self.pinned & set(chain)
        self.pinned -= known
        return len(known)

    def count_retained(self, chain: Sequence[bytes]) -> int:
        return len(self.pinned & set(chain))

    def delete_checked(self, chain: Sequence[bytes]) -> tuple[int, list[str]]:
        return sum(self.chunks.pop(key, None) is not None for key in chain), []


class FakeHit:
    """A fake result of `Mesh.get`, whose chunks are all available immediately."""

    def __init__(self, chunks: list[Any], reason: str, missing: tuple[str, ...]) -> None:
        self._chunks = chunks
        self.count = len(chunks)
        self.fetched = 0
        self.bytes_moved = 0
        self.reason = reason
        self.missing = missing

    def __enter__(self) -> FakeHit:
        return self

    def __exit__(self, *_: object) -> None:
        self._chunks = []

    def __getitem__(self, index: int) -> Any:
        return self._chunks[index]


def findings_of(stats: Mapping[str, Any], check: str) -> list[Finding]:
    """Run ``kvmesh doctor``'s checks on a fake agent that reports `stats`, and return the findings named `check`."""
    view = nodes_response(member_row("a"))
    findings = check_running(FakeClusterClient({"nodes": view, "stats": stats}))
    return [finding for finding in findings if finding.name == check]

"""An in-process agent with disks that tests can restart or crash, and a way to block its disk operations."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import kvmesh
from kvmesh.agent.disk.volume import Volume
from kvmesh.client.cluster import ClusterClient
from kvmesh.node.purges.coordinator import Purges
from kvmesh.protocol.queries import calls
from tests.support import content
from tests.support.agents import LocalAgents
from tests.support.content import KIB, space_of

SPACE = space_of(8 * KIB)


def chain(seed: int, chunks: int = 4, space: kvmesh.Namespace = SPACE) -> list[bytes]:
    return content.chain_of(space, seed, chunks)


class Node:
    """An in-process agent with disks, and its client. `disks` and `memory` are capacities in chunks of `SPACE`."""

    def __init__(
        self,
        agents: LocalAgents,
        name: str = "a",
        disks: Sequence[int] = (64,),
        share: Path | None = None,
        **settings: Any,
    ) -> None:
        """`share`: its one disk is a slot in this folder."""
        self.agents = agents
        self.name = name
        self.sizes = disks
        self.folders = [agents.directory / f"{name}-disk-{number}" for number in range(len(disks))]
        self.settings = {"disk_write": "all", "memory": 16} | settings
        self._crashes = itertools.count()
        for folder in [share] if share else self.folders:
            folder.mkdir(exist_ok=bool(share))
        if share:
            self.folders = [share / "{slot}"]
        self.start()

    def start(self, *, waits_for_disks: bool = True) -> None:
        disks = [f"{folder}:{size * SPACE.chunk_bytes}" for folder, size in zip(self.folders, self.sizes, strict=True)]
        memory = self.settings["memory"] * SPACE.chunk_bytes
        self.agent = self.agents.start(self.name, **self.settings | {"disks": tuple(disks), "memory": memory})
        self.mesh = self.agents.mesh(self.name)
        if not waits_for_disks:
            return

        self.agents.wait_for(lambda: all(disk.state != "loading" for disk in self.agent.disk.disks))

    def forget_state(self) -> None:
        """Remove what a stopped node has in the state folder, as a pod loses it."""
        for suffix in ("provenance", "purges", "peers"):
            (self.agents.directory / f"{self.name}.{suffix}").unlink(missing_ok=True)

    def stop(self) -> None:
        self.mesh.close()
        self.agents.stop(self.name)

    def restart(self) -> None:
        self.stop()
        self.start()

    def snapshot(self) -> list[Path]:
        """Copy the disks as ``kill -9`` would leave them, and return the copies' folders."""
        crash = next(self._crashes)
        unfinished = shutil.ignore_patterns(".provenance*", ".purges*")  # temporary: they may be renamed meanwhile
        return [
            shutil.copytree(folder, folder.with_name(f"{self.name}-{crash}-{index}"), ignore=unfinished)
            for index, folder in enumerate(self.folders)
        ]

    def resume(self, snapshot: list[Path]) -> None:
        """Restart the agent on the disk copies that `snapshot()` returned, as after a crash."""
        self.stop()
        self.folders = snapshot
        self.start()

    def settle(self) -> None:
        """Wait until the disks have finished all pending writes and erasures."""

        def is_quiet() -> bool:
            is_writing = self.agent.disk.offloader.unwritten or self.agent.store.stats().leases
            return not is_writing and not self.agent.held.is_erasing

        self.agents.wait_for(is_quiet)
        self.agents.run(self.agent.held.confirm())

    def put(self, keys: Sequence[bytes], space: kvmesh.Namespace = SPACE, **terms: Any) -> kvmesh.PutResult:
        result = self.mesh.put(space, {key: content.fill(key) for key in keys}, **terms)
        self.settle()
        return result

    def turn_over(self, chunks: int, first: int = 1000) -> None:
        for seed in range(first, first + chunks // 4):
            self.put(chain(seed))

    def get(self, keys: Sequence[bytes], space: kvmesh.Namespace = SPACE) -> int:
        found = content.get(self.mesh, space, keys, 10)[0]
        self.agents.do(lambda: None)  # the agent records a get after it has sent the reply
        return found

    def count(self, keys: Sequence[bytes]) -> int:
        """The number of `keys` whose chunk is in RAM or on disk, whole or as a slice of its layers or KV heads."""
        return self.agents.do(lambda: sum(map(self.agent.held.retention.holds, keys)))

    def disk(self, number: int = 0) -> dict[str, Any]:
        return self.mesh.stats()["disk"]["disks"][number]

    def readable(self, keys: Sequence[bytes]) -> int:
        """The number of `keys` whose chunk is not erased: its first or last 64 bytes are in a disk's data file."""
        data = b"".join((folder / "kvmesh/data").read_bytes() for folder in self.folders)
        pages = [content.bytes_of(key, SPACE.chunk_bytes).tobytes() for key in keys]
        return sum(page[:64] in data or page[-64:] in data for page in pages)


def held_keys(held: Any) -> set[bytes]:
    """The keys of the whole chunks that an agent's `HeldChunks` can serve."""
    return {key for store in held.indexes() for key in store.order.chunks if held.get(key)}


def admitted_to_disk(agent: Any, keys: Sequence[bytes]) -> list[bytes]:
    """The keys of the chunks that an agent's disks have, and not only because they had free space."""
    return [key for key in keys if any(disk.has(key) and key not in disk.spare for disk in agent.disk.disks)]


@contextmanager
def before_step(step: str, name: str, work: Callable[[], object]) -> Iterator[None]:
    """Call `work` in a thread, each time before the agent `name` gets this step of a purge."""
    real = Purges.ask

    async def ask(purges, member, query, answer):
        if (getattr(query, "step", "census"), member.name) == (step, name):
            await asyncio.to_thread(work)
        return await real(purges, member, query, answer)

    with mock.patch.object(Purges, "ask", ask):
        yield


def purge_through(agents: LocalAgents, controller: Any, **selection: Any) -> dict[str, Any]:
    def ask(query):
        return json.loads(agents.run(controller.handle(calls.CALL_PREFIX + calls.encode(query))))

    return ClusterClient.purge(SimpleNamespace(_ask=ask), **selection)


@contextmanager
def held_up(method: str) -> Iterator[threading.Event]:
    """Stall disk I/O by blocking a `Volume` method until the context exits. Yields an event, set once a call blocks."""
    began = threading.Event()
    may_continue = threading.Event()
    real = getattr(Volume, method)

    def wait(*arguments: Any) -> Any:
        began.set()
        assert may_continue.wait(20)
        return real(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Volume, method, wait)
        try:
            yield began
        finally:
            may_continue.set()

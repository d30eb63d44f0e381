"""Memory with two disks against a simple model, under random operations. The disks are slow at random, so reads and
writes are in flight most of the time. Another sequence: ``--seed N``."""

from __future__ import annotations

import itertools
import mmap
import random
import threading
import time
from collections import Counter
from typing import Any

import pytest
import torch

from kvmesh.agent.disk.record import unpack_all
from kvmesh.agent.disk.volume import Volume
from kvmesh.transport.interface import Outcome, Want
from tests.mesh.agent.tiers.support import SPACE, Node
from tests.support import content
from tests.support.agents import LocalAgents
from tests.support.content import space_of
from tests.transport.ends import collect

SPACES = (SPACE, space_of(3 * SPACE.chunk_bytes))
PINNED_MAX = 4
TTL_S = 1000


class Model:
    """The guaranteed state of the keys. A key without a guarantee may have been evicted."""

    def __init__(self, agents: LocalAgents, rng: random.Random, io: threading.Lock) -> None:
        self.node, self.rng, self.io = Node(agents, disks=(40, 40), memory=32), rng, io
        self.absent: set[bytes] = set()
        self.pinned: dict[bytes, Any] = {}
        self.immortal: set[bytes] = set()
        """The keys that may have been stored without a TTL since they were last absent."""
        self.stored: set[bytes] = set()
        self.seen: Counter[str] = Counter()
        self.readers = itertools.count()

    def step(self) -> None:
        self.space = self.rng.choices(SPACES, [4, 1])[0]
        tokens = [7] * 4 + [self.rng.randrange(12)] * 4 * self.rng.randrange(1, 5)  # all share their first chunk
        keys = self.space.chain(tokens)
        weights = {"put": 10, "get": 6, "get_slice": 2, "prefetch": 4, "peer_read": 3, "pin": 2, "unpin": 2, "keep": 3}
        weights |= {"delete": 3, "expire": 1, "crash": 0.5, "restart": 0.5}
        getattr(self, self.rng.choices(list(weights), list(weights.values()))[0])(keys)
        assert self.node.count(list(self.absent)) == 0, "a deleted or expired chunk is back"
        assert self.node.count(list(self.pinned)) == len(self.pinned), "a pinned chunk is gone"

    def put(self, keys: list[bytes]) -> None:
        ttl_s = self.rng.choice([None, TTL_S])
        self.node.mesh.put(self.space, {key: content.fill(key) for key in keys}, ttl_s=ttl_s)
        self.absent.difference_update(keys)
        self.stored.update(keys)
        self.immortal.update(keys if ttl_s is None else ())

    def get(self, keys: list[bytes]) -> None:
        found = self.node.get(keys, self.space)
        assert not self.absent.intersection(keys[:found])
        self.seen["got"] += found

    def get_slice(self, keys: list[bytes]) -> None:
        with self.node.mesh.get(self.space, keys, part=self.space.part(byte_range=(0, 512)), deadline_s=10) as hit:
            for key, view in zip(keys, hit, strict=False):
                assert key not in self.absent
                assert view.view(torch.uint8).numpy().tobytes() == content.bytes_of(key, 512).tobytes()
                del view

    def prefetch(self, keys: list[bytes]) -> None:
        self.seen["in flight"] += self.node.mesh.prefetch(self.space, keys)
        if self.rng.random() < 0.3:
            self.delete(keys)

    def peer_read(self, keys: list[bytes]) -> None:
        wants = [Want(key, memoryview(mmap.mmap(-1, self.space.chunk_bytes))) for key in keys]

        async def read() -> Any:
            reader = self.node.agents.network.open(f"reader{next(self.readers)}", None, None)
            landings = await collect(reader.read("a:1", wants, deadline_s=10))
            await reader.close()
            return landings

        for want, landing in zip(wants, self.node.agents.run(read()).values(), strict=True):
            if landing.outcome is Outcome.LANDED:
                assert want.key not in self.absent
                assert want.into == content.bytes_of(want.key, len(want.into)).tobytes()
                self.seen["sent"] += 1
            else:
                assert want.key not in self.pinned

    def pin(self, keys: list[bytes]) -> None:
        if len(self.pinned) < PINNED_MAX:
            self.node.mesh.put(self.space, {keys[-1]: content.fill(keys[-1])}, pin=True)
            self.absent.discard(keys[-1])
            self.immortal.add(keys[-1])
            self.stored.add(keys[-1])
            if self.node.mesh.inspect(keys[-1:])["chunks"][0].get("pinned"):
                self.pinned[keys[-1]] = None

    def unpin(self, _: list[bytes]) -> None:
        if self.pinned:
            assert self.node.mesh.unpin([self.pinned.popitem()[0]]) == 1

    def keep(self, keys: list[bytes]) -> None:
        self.node.mesh.keep(keys, self.rng.choice([0, TTL_S]), until_used=self.rng.random() < 0.5)

    def delete(self, keys: list[bytes]) -> None:
        keys = keys[self.rng.randrange(len(keys)) :]
        count, away = self.node.mesh.delete_checked(keys)
        assert not away
        self.seen["deleted"] += count
        self._gone(set(keys))

    def expire(self, _: list[bytes]) -> None:
        self.node.agents.do(lambda: self.node.agent.held.sweep(time.monotonic() + 2 * TTL_S))
        self.node.agents.run(self.node.agent.held.confirm())  # by the real clock, the disk records have not expired
        self.seen["expired"] += len(self.stored - self.immortal)
        self._gone(self.stored - self.immortal)

    def crash(self, _: list[bytes]) -> None:
        with self.io:
            snapshot = self.node.snapshot()
        tables = [(folder / "kvmesh/records").read_bytes() for folder in snapshot]
        saved = {record.key for table in tables for _, record in unpack_all(table) if record.is_pinned}
        self.node.resume(snapshot)
        self.node.mesh.unpin(list(saved - self.pinned.keys()))
        self.pinned = dict.fromkeys(key for key in self.pinned if key in saved)

    def restart(self, _: list[bytes]) -> None:
        self.node.restart()

    def _gone(self, keys: set[bytes]) -> None:
        self.absent |= keys
        self.stored -= keys
        self.immortal -= keys
        self.pinned = dict.fromkeys(key for key in self.pinned if key not in keys)


@pytest.mark.long  # hundreds of operations on real files
@pytest.mark.parametrize("run", range(3))
def test_memory_and_two_disks_keep_their_invariants_under_random_operations(
    agents: LocalAgents, rng: random.Random, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, run: int
) -> None:
    io, delays = threading.Lock(), random.Random(rng.random())

    def slowly(real: Any) -> Any:
        def call(*arguments: Any) -> Any:
            time.sleep(delays.random() * 0.002)
            with io:
                return real(*arguments)

        return call

    for name in ("read", "write", "write_record"):
        monkeypatch.setattr(Volume, name, slowly(getattr(Volume, name)))
    model = Model(agents, rng, io)
    for _ in range(400):
        model.step()
    assert set(+model.seen) == {"got", "in flight", "sent", "deleted", "expired"}
    model.node.mesh.delete(list(model.stored))
    agents.wait_for(lambda: not model.node.agent.store.stats().used_bytes)
    assert [
        record.message for record in caplog.records if record.levelname == "ERROR" or "corrupt" in record.message
    ] == []

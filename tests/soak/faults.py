"""Fault injection for the soak test: killed and stopped processes, network faults and disk corruption.

Each fault is undone after a random time, and faults may overlap. At most half of the nodes are killed or stopped at
once, so that clients always have a node to use.
"""

from __future__ import annotations

import heapq
import itertools
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.soak.clients import NodeHandle
from tests.support.proxied_agents import Node, ProxiedAgents
from tests.support.proxy import Faults

DURATION_RANGE_S = (0.2, 3.0)
INTERVAL_RANGE_S = (0.2, 1.5)


class FaultInjector:
    """Injects random faults. Call `tick` frequently, and `clear` at the end."""

    def __init__(
        self,
        proxied: ProxiedAgents,
        handles: dict[str, NodeHandle],
        rng: random.Random,
        memory: dict[str, str],
        disks: dict[str, Path],
    ) -> None:
        self._proxied = proxied
        self._handles = handles
        self._rng = rng
        self._memory = memory
        self._disks = disks
        self._next_s = 0.0
        self._ends: list[tuple[float, int, str, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._down: set[str] = set()  # names of killed or stopped nodes
        self._active: set[tuple[str, str]] = set()  # (node name, fault name)
        self.counts: Counter[str] = Counter()

    def tick(self) -> None:
        """Undo the faults that have expired, and inject a new one if it is due."""
        now = time.monotonic()
        while self._ends and self._ends[0][0] <= now:
            heapq.heappop(self._ends)[3]()
        if now >= self._next_s:
            self._next_s = now + self._rng.uniform(*INTERVAL_RANGE_S)
            self._begin()

    def clear(self) -> None:
        """Undo all active faults immediately, which includes restarting killed nodes and resuming paused nodes."""
        while self._ends:
            heapq.heappop(self._ends)[3]()

    def is_down(self, name: str) -> bool:
        """Whether a node was killed or stopped, and not brought back yet."""
        return name in self._down

    def _begin(self) -> None:
        rng = self._rng
        node = self._proxied.nodes[rng.choice(sorted(self._proxied.nodes))]
        name = rng.choices(list(FAULTS), [weight for weight, _ in FAULTS.values()])[0]
        if (node.name, name) in self._active or node.name in self._down:
            return
        if name in ("kill", "stop") and 2 * (len(self._down) + 1) > len(self._proxied.nodes):
            return

        undo = FAULTS[name][1](self, node)
        self.counts[name] += 1
        self._active.add((node.name, name))

        def end() -> None:
            undo()
            self._active.discard((node.name, name))

        heapq.heappush(self._ends, (time.monotonic() + rng.uniform(*DURATION_RANGE_S), next(self._numbers), name, end))

    def _kill(self, node: Node) -> Callable[[], None]:
        name = node.name
        handle = self._handles[name]
        handle.change(is_down=True)
        self._down.add(name)
        node.process.kill()

        def restart() -> None:
            started = self._proxied.start(name, memory=self._memory[name], transports=node.transports)
            self._down.discard(name)
            handle.change(is_down=False, socket=started.process.socket)

        return restart

    def _stop(self, node: Node) -> Callable[[], None]:
        handle = self._handles[node.name]
        handle.change(is_down=True)
        self._down.add(node.name)
        node.process.pause()

        def resume() -> None:
            node.process.resume()
            self._down.discard(node.name)
            handle.change(is_down=False)

        return resume

    def _cut(self, node: Node) -> Callable[[], None]:
        node.proxy.cut(reset=self._rng.random() < 0.5)
        return _nothing

    def _swallow(self, node: Node) -> Callable[[], None]:
        node.proxy.swallow()
        return _nothing

    def _black_hole(self, node: Node) -> Callable[[], None]:
        node.proxy.black_hole = True

        def end() -> None:
            node.proxy.black_hole = False
            # Connections opened during the black hole have lost bytes and cannot recover. Discard all further traffic
            # on every open connection, so that only new connections work.
            node.proxy.swallow()

        return end

    def _pause(self, node: Node) -> Callable[[], None]:
        node.proxy.pause(new=self._rng.random() < 0.5)
        return node.proxy.resume

    def _throttle(self, node: Node) -> Callable[[], None]:
        faults = self._random_direction(node)
        faults.bytes_per_s = 2 ** self._rng.uniform(16, 26)

        def end() -> None:
            faults.bytes_per_s = None

        return end

    def _delay(self, node: Node) -> Callable[[], None]:
        faults = self._random_direction(node)
        faults.delay_s = self._rng.uniform(0, 0.1)
        faults.jitter_s = self._rng.uniform(0, 0.1)

        def end() -> None:
            faults.delay_s = faults.jitter_s = 0.0

        return end

    def _flip(self, node: Node) -> Callable[[], None]:
        faults = self._random_direction(node)
        faults.flip_every_bytes = 2 ** self._rng.uniform(11, 23)

        def end() -> None:
            faults.flip_every_bytes = None

        return end

    def _tear(self, node: Node) -> Callable[[], None]:
        """Cut connections after a random number of bytes, in the handshake or inside a frame."""
        faults = self._random_direction(node)
        faults.cut_after_bytes = int(2 ** self._rng.uniform(0, 23))
        faults.cut_resets = self._rng.random() < 0.5

        def end() -> None:
            faults.cut_after_bytes = None

        return end

    def _rot(self, node: Node) -> Callable[[], None]:
        """Simulate bit rot in the node's disk tier: flip bits in chunk data, and sometimes in chunk metadata."""
        if node.name in self._disks:
            for name, bits in (("data", 20), ("records", self._rng.randrange(2))):
                with (self._disks[node.name] / "kvmesh" / name).open("r+b") as file:
                    size = file.seek(0, os.SEEK_END)
                    for _ in range(bits if size else 0):
                        offset = self._rng.randrange(size)
                        file.seek(offset)
                        byte = file.read(1)[0]
                        file.seek(offset)
                        file.write(bytes([byte ^ 1 << self._rng.randrange(8)]))
        return _nothing

    def _random_direction(self, node: Node) -> Faults:
        return node.proxy.down if self._rng.random() < 0.7 else node.proxy.up


def _nothing() -> None:
    """The undo function of a fault that needs no undoing."""


FAULTS: dict[str, tuple[float, Callable[[FaultInjector, Node], Callable[[], None]]]] = {
    "kill": (1.0, FaultInjector._kill),
    "stop": (2.0, FaultInjector._stop),
    "cut": (3.0, FaultInjector._cut),
    "swallow": (1.0, FaultInjector._swallow),
    "black hole": (0.5, FaultInjector._black_hole),
    "pause": (2.0, FaultInjector._pause),
    "throttle": (3.0, FaultInjector._throttle),
    "delay": (2.0, FaultInjector._delay),
    "flip": (4.0, FaultInjector._flip),
    "tear": (2.0, FaultInjector._tear),
    "rot": (1.0, FaultInjector._rot),
}
"""For each fault, its relative frequency and the method that injects it and returns an undo function."""

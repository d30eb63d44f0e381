"""Simulates a CPU-starved process, which alternates between stalls of 0.1 to 1.5 s and short runs.

Events are queued during a stall, so they are handled up to 1.5 s late.
"""

from __future__ import annotations

from random import Random

from tests.sim.event_queue import EventQueue
from tests.sim.process import Node

STALL_S = (0.1, 1.5)
RUN_S = (0.0, 0.3)


def be_slow(node: Node, event_queue: EventQueue, random: Random, for_s: float) -> None:
    """Stall `node` repeatedly during the next `for_s` seconds."""
    until = event_queue.now + for_s

    def stall() -> None:
        if node.running and event_queue.now < until:
            node.stop()
            event_queue.after(random.uniform(*STALL_S), resume)

    def resume() -> None:
        node.resume()
        event_queue.after(random.uniform(*RUN_S), stall)

    stall()


class Stalls:
    """Alternates a node between healthy and slow periods, with lengths drawn from the ranges `well_s` and `slow_s`."""

    def __init__(
        self,
        node: Node,
        event_queue: EventQueue,
        random: Random,
        *,
        slow_s: tuple[float, float],
        well_s: tuple[float, float],
    ) -> None:
        self.node = node
        self.slow_until = float("-inf")
        self._event_queue = event_queue
        self._random = random
        self._slow_s = slow_s
        self._well_s = well_s
        event_queue.after(random.uniform(*well_s), self._begin)

    def _begin(self) -> None:
        for_s = self._random.uniform(*self._slow_s)
        self.slow_until = self._event_queue.now + for_s + STALL_S[1]
        be_slow(self.node, self._event_queue, self._random, for_s)
        self._event_queue.after(for_s + self._random.uniform(*self._well_s), self._begin)

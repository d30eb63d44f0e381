"""Recognizes a simulated cluster that cannot keep up with its trace.

Its TTFTs depend on the trace's length and on little else, so they rank nothing. Its simulation is slow, too: the router
looks at every open request for each new one. Pure functions.
"""

from __future__ import annotations

from typing import Final

WAIT_S_MAX: Final = 10.0
"""A shorter wait is taken for that of a burst."""
WAITING_MAX: Final = 256
BURST_MAX: Final = 1024
"""A simulation stops once more requests wait at one engine: for longer than `WAIT_S_MAX`, or for any time."""
WAIT_PREFILLS_MAX: Final = 5
"""Long prompts wait long at any load. With random arrivals and equal prompts (M/D/1), a request waits for so many
prefills at a utilization of 91 %."""


class OverloadedError(Exception):
    """Stops a simulation."""


def check_queue(waiting: int, longest_wait_s: float) -> None:
    """Raises `OverloadedError` if an engine's queue is too long to go on."""
    if waiting > (WAITING_MAX if longest_wait_s > WAIT_S_MAX else BURST_MAX):
        raise OverloadedError


def has_waited_too_long(mean_ttft_s: float, mean_prefill_s: float) -> bool:
    """Whether a simulation that has served all its requests was overloaded."""
    return mean_ttft_s - mean_prefill_s > max(WAIT_S_MAX, WAIT_PREFILLS_MAX * mean_prefill_s)


def falls_behind(ideal_prefill_s: float, duration_s: float) -> bool:
    """Whether each node needs longer than the trace lasts, even with an ideal cache.

    Queues need not show that: clients wait for their responses, so a few conversations only slow each other down.
    """
    return ideal_prefill_s > duration_s + WAIT_S_MAX

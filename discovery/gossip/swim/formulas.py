"""The formulas for timeouts and retransmissions, as pure functions.

Sources: hashicorp/memberlist (util.go, suspicion.go), and the Lifeguard paper, Dadgar et al. 2018, section IV.
"""

from __future__ import annotations

import math

PUSH_PULL_SCALE_NODES = 32
"""The push/pull interval is constant up to this cluster size."""


def suspicion_timeout_s(mult: int, nodes: int, probe_interval_s: float) -> float:
    """The minimum time from suspect to dead, in a cluster of `nodes`."""
    return mult * max(1.0, math.log10(max(1, nodes))) * probe_interval_s


def suspicion_after_s(confirmations: int, wanted: int, min_s: float, max_s: float) -> float:
    """The suspicion timeout after `confirmations` of the `wanted` independent confirmations.

    It falls logarithmically from `max_s` at none to `min_s` at all of them, so the first confirmation counts most.
    """
    if wanted < 1:
        return min_s
    share = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(min_s, max_s - share * (max_s - min_s))


def confirmations_wanted(suspicion_mult: int, nodes: int) -> int:
    """How many independent confirmations reduce the suspicion timeout to its minimum: `suspicion_mult` - 2, or 0 if the
    cluster has too few other nodes to supply that many."""
    wanted = suspicion_mult - 2
    return wanted if nodes - 2 >= wanted else 0


def transmit_limit(mult: int, nodes: int) -> int:
    """How many times each node transmits a broadcast."""
    return mult * math.ceil(math.log10(nodes + 1))


def push_pull_interval_s(interval_s: float, nodes: int, *, linear: bool) -> float:
    """The time between two periodic push/pulls of one node, scaled by the cluster size."""
    if nodes <= PUSH_PULL_SCALE_NODES:
        return interval_s
    if linear:
        return interval_s * nodes / PUSH_PULL_SCALE_NODES
    return interval_s * (math.ceil(math.log2(nodes) - math.log2(PUSH_PULL_SCALE_NODES)) + 1)

"""How much of a prompt each node holds, even if no node holds a contiguous prefix.

An engine does not save chunks that a peer has, and a drain spreads the branches of a shared prefix. So a node may hold
a long conversation without its system prompt, or with a gap. Loads take such pieces from several nodes. A router that
counted only contiguous runs from the first chunk would treat the conversation as uncached, and route it to any node.
No I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.discovery.journal.index import Run
from kvmesh.discovery.journal.map import ClusterMap

PIECES_MAX: Final = 8
"""The maximum number of contiguous pieces of a prompt to look up. Each costs one search in the cluster index."""


def holders_of(
    cluster: ClusterMap, keys: Sequence[bytes], *, in_gpu: bool = False, counts: Callable[[str], bool] | None = None
) -> list[Run]:
    """For each node, the chunks that it holds of the longest prefix cached anywhere in the cluster.

    A node's pieces are merged into one run that starts at the first chunk, so a gap costs as much as a missing suffix
    of the same length. `in_gpu`: see `ClusterMap.runs`. `counts`: whether to consider the node of this name.
    """

    def runs_from(start: int) -> list[Run]:
        found = cluster.runs(keys, start=start, in_gpu=in_gpu)
        return found if counts is None else [run for run in found if counts(run.node)]

    runs = runs_from(0)
    end = _longest(runs)

    for _ in range(PIECES_MAX - 1):
        if not 0 < end < len(keys):
            break
        later = runs_from(end)
        if not later:
            break

        by_node = {run.node: run for run in runs}
        by_node |= {run.node: _joined(by_node.get(run.node), run) for run in later}
        runs = [*by_node.values()]
        end += _longest(later)
    return runs


def _longest(runs: Sequence[Run]) -> int:
    return max((run.run_chunks for run in runs), default=0)


def _joined(first: Run | None, second: Run) -> Run:
    if first is None:
        return second

    chunks = first.run_chunks + second.run_chunks
    size_bytes = first.size_bytes + second.size_bytes
    disk_chunks = first.disk_chunks + second.disk_chunks
    if disk_chunks:
        return Run(first.node, chunks, "disk", size_bytes, chunks - disk_chunks)
    if first.tier == second.tier == "gpu":
        return Run(first.node, chunks, "gpu", size_bytes)
    return Run(first.node, chunks, "ram", size_bytes)

"""Stops a worker's save that a purge covers, where the agent cannot wait for the engine's fence.

- vLLM's older model runner reports nothing of an encoder connector in an idle step.
- The agent of another host gets no report from the scheduler, and one that has just started has none yet.

The worker asks the agent for later purges after it has reserved a chunk, and before it commits it. A purge that comes
after that question finds the reservation. Runs in the worker's thread for saves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvmesh.base.errors import KVMeshError
from kvmesh.engines.purges import read_tombstones
from kvmesh.engines.vllm.purging.fence import Followed
from kvmesh.engines.vllm.purging.usage import Scope, Selection, Usage
from kvmesh.protocol.queries.purge_log import Tombstone

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh


class SaveCheck:
    """The checks of one worker's encoder outputs."""

    def __init__(self) -> None:
        self._position = (0, 0)
        """The agent's epoch, and the version of its log at the last check."""

    def raise_if_purged(self, mesh: Mesh, scope: Scope, usage: Usage, position: tuple[int, int]) -> None:
        """`position`: `EnginePurges.position` when the save was planned. If that is of another agent, all purges since
        this worker's last check count, which may cost one save. Raises `KVMeshError`."""
        if position[0] != mesh.connector.agent_epoch:
            position = self._position

        tombstones, self._position = _read_log(mesh, position)
        if usage in Selection(tombstones, [scope]):
            raise KVMeshError("a purge covers its request")


class BlockSaveCheck:
    """The checks of one worker's KV blocks."""

    def __init__(self) -> None:
        self._position = (0, 0)
        self._unfollowed: list[Tombstone] = []
        """The purges of this worker's agent that are newer than the scheduler's."""

    def raise_if_purged(self, mesh: Mesh, followed: Followed | None) -> None:
        """A purge of any model or tenant counts, until the scheduler has it. Raises `KVMeshError`."""
        if followed is None or followed.epoch == mesh.connector.agent_epoch:
            return

        new, self._position = _read_log(mesh, self._position)
        self._unfollowed = [each for each in dict.fromkeys([*self._unfollowed, *new]) if each.id > followed.newest]
        is_broad = any(tombstone.by not in ("salt", "label") for tombstone in self._unfollowed)
        if is_broad or followed.usage in Selection(self._unfollowed, []):
            raise KVMeshError("a purge covers their request")


def _read_log(mesh: Mesh, position: tuple[int, int]) -> tuple[list[Tombstone], tuple[int, int]]:
    """The tombstones after an agent's epoch and a version of its log, and the position after them."""
    answer = read_tombstones(mesh, *position)
    return [tombstone for _, tombstone in answer.tombstones], (answer.epoch, answer.version)

"""Stops a worker's save of an encoder output that a purge covers.

vLLM's older model runner reports nothing of an encoder connector in an idle step, so the scheduler cannot wait for such
saves. Instead, the worker asks the agent for later purges after it has reserved a chunk, and before it commits it. A
purge that comes after that question finds the reservation. Runs in the worker's thread for saves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvmesh.engines.vllm.purging.usage import Scope, Selection, Usage
from kvmesh.protocol.queries.purge_log import Tombstone, TombstonesAnswer, TombstonesQuery
from kvmesh.transport.errors import KVMeshError

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh


class SaveCheck:
    """The checks of one worker."""

    def __init__(self) -> None:
        self._position = (0, 0)
        """The agent's epoch, and the version of its log at the last check."""

    def raise_if_purged(self, mesh: Mesh, scope: Scope, usage: Usage, position: tuple[int, int]) -> None:
        """`position`: `EnginePurges.position` when the save was planned. If that is of another agent, all purges since
        this worker's last check count, which may cost one save. Raises `KVMeshError`."""
        if position[0] != mesh._agent_epoch:  # noqa: SLF001 - no public API
            position = self._position

        tombstones: list[Tombstone] = []
        while True:
            page = msgspec.convert(mesh._ask(TombstonesQuery(*position)), TombstonesAnswer)  # noqa: SLF001
            tombstones += (tombstone for _, tombstone in page.tombstones)
            position = page.epoch, page.version
            if page.is_last:
                break

        self._position = position
        if usage in Selection(tombstones, [scope]):
            raise KVMeshError("a purge covers its request")

"""The records in which releases up to 0.7.0 have listed the agents that a purge had to reach."""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvmesh.protocol.queries.purge_log import Custody, Name

type Sighting = tuple[str, int, bool, float]
"""The name and epoch of an agent with ``--ephemeral-disks``, whether it has left in order, and when it was seen."""


class OldAgent(msgspec.Struct, tag="agent"):
    """One start of an agent."""

    name: Annotated[str, msgspec.Meta(max_length=256)]
    epoch: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    has_disks: bool
    is_gone: bool = False
    slot: Name = ""


class OldSighting(msgspec.Struct, tag="ephemeral"):
    """A `Sighting` in a provenance file."""

    sighting: Sighting


class OldRoster(msgspec.Struct):
    """The records of one file."""

    agents: list[OldAgent] = []
    ephemeral: list[Sighting] = []


def custodies_of(roster: OldRoster) -> list[Custody]:
    """The agents with disks in a file of a release up to 0.7.0, in which disks have no ids."""
    ephemeral = {(name, epoch) for name, epoch, _, _ in roster.ephemeral}
    return [
        Custody(
            f"the disks of {agent.name}",
            agent.name,
            agent.epoch,
            agent.slot,
            is_ephemeral=(agent.name, agent.epoch) in ephemeral,
            is_gone=agent.is_gone or not agent.has_disks,
        )
        for agent in roster.agents
    ]

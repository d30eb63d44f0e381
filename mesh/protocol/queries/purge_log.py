"""The entries of the purge log (`kvmesh.node.purges.log`), and the queries by which nodes and engines get them."""

from __future__ import annotations

import secrets
import time
from typing import Annotated, Final, Literal

import msgspec

from kvmesh.protocol.queries.base import Query

KEPT_MAX: Final = 8192
"""How many tombstones a log keeps."""

type Selector = Literal["model", "tenant", "salt", "label", "all"]
type ServedModel = tuple[str, str, str]
"""A served name, with the model and the revision of its namespace."""
Name = Annotated[str, msgspec.Meta(max_length=4096)]


class Tombstone(msgspec.Struct, frozen=True, tag="tombstone", omit_defaults=True, gc=False):
    """A purge, as every node keeps it. It has no chunk key, and no tenant, salt or label in plain text."""

    id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{24}\Z")]
    """See `new_id`."""
    by: Selector
    value: str = ""
    """A model's name, or the `tag_of` a tenant, salt or label."""
    bits: tuple[Annotated[int, msgspec.Meta(ge=0, lt=1024)], ...] = ()
    """For a label: the positions of its bits in a `LabelSet`."""
    mark: int = 0
    """For a salt: its `salt_mark`."""
    served: tuple[ServedModel, ...] = ()
    """For a model: what the cluster has served under that name. With `unattributed`, under the other names too."""
    unattributed: bool = False
    """Also match the chunks whose owner is unknown."""

    def names_model(self, model: str, revision: str) -> bool:
        """Whether this is a purge of the model of a namespace."""
        named = (served for served in self.served if served[0] == self.value)
        return self.by == "model" and (model == self.value or any(is_of(served, model, revision) for served in named))


class Custody(msgspec.Struct, frozen=True, tag="custody", omit_defaults=True, gc=False):
    """Which agent has had a disk or a memory last. It decides only what a purge reports, never what is served."""

    id: Name
    """A disk's random id, or for a memory the agent's name."""
    agent: Name
    turn: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    """The agent's epoch, or more: it rises each time that a disk is opened."""
    slot: Name = ""
    """The disk's folder, if that is a slot on a shared file system."""
    is_ephemeral: bool = False
    is_gone: bool = False

    def supersedes(self, other: Custody | None) -> bool:
        """Whether this record is newer than `other`, which has the same id."""
        return other is None or _order(self) > _order(other)


def _order(custody: Custody) -> tuple[int, bool, str, str, bool]:
    return custody.turn, custody.is_gone, custody.agent, custody.slot, custody.is_ephemeral


LogEntry = Tombstone | Custody
EVERYTHING: Final = Tombstone("0" * 24, "all")


def new_id(after: str = "") -> str:
    """A unique id that sorts after `after`, and otherwise by the time. No purge's effect depends on the clock."""
    milliseconds = max(time.time_ns() // 1_000_000, int(after[:12] or "0", 16) + 1)
    return f"{milliseconds:012x}{secrets.token_hex(6)}"


def is_of(served: ServedModel, model: str, revision: str) -> bool:
    """Whether a namespace with this model and revision belongs to a served model.

    LoRA adapters, updated weights and encoder outputs append words to their model's revision, so match by prefix.
    """
    _, base_model, base_revision = served
    is_model = model in (base_model, f"{base_model} encoder", f"{base_model} encoder widths")
    return is_model and f"{revision} ".startswith(f"{base_revision} ")


class PurgeLogQuery(Query, frozen=True, tag="purge_log"):
    """Entries that the receiver may lack. It serves nothing that they cover from its response on."""

    node: str
    """The sender."""
    entries: list[LogEntry]
    digest: int
    """Of the sender's whole log."""
    is_last: bool
    """The sender has no further entries for the receiver."""


class PurgeLogAnswer(msgspec.Struct):
    """The response to a `PurgeLogQuery`."""

    epoch: int
    is_equal: bool
    """The receiver's log now has the sender's digest."""


class TombstonesQuery(Query, frozen=True, tag="tombstones"):
    """An engine asks its agent for the tombstones after the last `TombstonesAnswer` that it has got."""

    epoch: int
    version: int


class TombstonesAnswer(msgspec.Struct):
    """One page of an agent's tombstones, each with its version: a number that grows while that agent runs."""

    epoch: int
    version: int
    tombstones: list[tuple[int, Tombstone]]
    is_last: bool

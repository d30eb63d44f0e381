"""What a purge must know beyond a chunk's own labels (`kvmesh.store.label_table`).

- The tenant and salt of each namespace, as tags only, and the names of models in requests.
- *Late labels*: those given to a chunk after it was stored. They are sent to its holders (`peer_labels`), but one may
  be down, too old, or not in the cluster index yet. So the label's keys are remembered here.
- The agents that may come back with chunks on their disks (`roster`).

All this is saved beside each disk's chunks, with the display names. Facts that are not about this node's own chunks are
also saved in the state folder. Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import Namespace, unsalted
from kvmesh.protocol.queries import KnownAgent
from kvmesh.store.label_table import UNKNOWN, LabelTable, label_set
from kvmesh.tiers.fact_log import FactLog
from kvmesh.tiers.labels import Labels

LABELLED_MAX: Final = 500_000
"""Pairs of a late label and a chunk, of some 150 bytes each. Beyond it the oldest labels are dropped."""
ORIGINS_MAX: Final = 100_000
SERVED_MAX: Final = 4096
AGENTS_MAX: Final = 4096
REWRITE_LINES: Final = 50_000
"""The files are compacted after this many appended lines."""


class Labelled(msgspec.Struct, tag="label"):
    """These chunks have this label. The empty one stands for `UNKNOWN`."""

    label: str
    keys: list[bytes]


class Named(Labelled, tag="name"):
    """This prompt has this display name."""


class DiskUser(msgspec.Struct, tag="user", frozen=True):
    """The agent that has opened this disk last, and how many disks it had."""

    name: str
    epoch: int
    disks: int


class Origin(msgspec.Struct, tag="namespace"):
    """What a purge must know of a namespace."""

    id: bytes
    model: str
    revision: str
    layout: str
    tenant: str
    """The tenant's tag (`tag_of`); empty without a tenant."""
    salt: str | None
    """The salt's tag. None: only a description is known, whose tag stands for tenant and salt together."""


class Served(msgspec.Struct, tag="served", frozen=True):
    """An engine has served this model under this name."""

    name: str
    model: str
    revision: str


Fact = Labelled | Named | Origin | Served | KnownAgent | DiskUser
_decoder: msgspec.json.Decoder[Fact] = msgspec.json.Decoder(Fact)


class Provenance:
    """The facts of the agent `user`. `spaces()`: the ids of the namespaces of which it has chunks."""

    def __init__(
        self, user: DiskUser, shown: Labels, table: LabelTable, spaces: Callable[[], Collection[bytes]]
    ) -> None:
        self.shown = shown
        self.late_labels: OrderedDict[str, dict[bytes, None]] = OrderedDict()
        self.origins: dict[bytes, Origin] = {}
        self.served: dict[Served, None] = {}
        self.agents: dict[str, KnownAgent] = {}
        self.logs: dict[FactLog, bool] = {}
        """The open provenance files, each with whether it is on a cache disk."""
        self.opening: set[str] = set()
        """The files that are still being read."""
        self._user, self._table, self._spaces = user, table, spaces
        self._earlier_users: Counter[DiskUser] = Counter()
        self._pairs = self._lines = 0
        self._origins_max = ORIGINS_MAX

    def name(self, chain: Sequence[bytes], label: str) -> None:
        """Give a prompt its display name."""
        self.shown.tell(chain, label)
        self._log(Named(label, list(map(bytes, chain))))

    def add_late(self, keys: Iterable[bytes], label: str) -> None:
        """Record a late label: other nodes may have these chunks without it."""
        known = self.late_labels.get(label, {})
        if new := [bytes(key) for key in dict.fromkeys(keys) if key not in known]:
            self.late_labels.setdefault(label, known).update(dict.fromkeys(new))
            self._pairs += len(new)
            self._log(Labelled(label, new))
        while self._pairs > LABELLED_MAX and len(self.late_labels) > 1:
            self._pairs -= len(self.late_labels.popitem(last=False)[1])

    def knows(self, agent: KnownAgent) -> None:
        """Remember an agent, unless a newer record of it is known."""
        if agent.supersedes(self.agents.get(agent.name)):
            self.agents[agent.name] = agent
            self._log(agent)
            if len(self.agents) > AGENTS_MAX:
                del self.agents[min(self.agents.values(), key=lambda one: (not one.is_gone, one.epoch)).name]

    def opened(self, space: Namespace) -> None:
        """Record the origin of a namespace, before its chunks arrive."""
        known = self.origins.get(space.id_bytes)
        if known is None or known.salt is None:
            tenant, salt = map(tag_of, unsalted(space.tenant))
            self._add_origin(Origin(space.id_bytes, space.model, space.revision, space.layout[:16], tenant, salt))

    def described(self, space_id: bytes, description: Mapping[str, Any]) -> None:
        """Derive a namespace's origin from its description on a disk, which is all that older releases saved."""
        model, revision, layout, tag = (str(description.get(one)) for one in ("model", "revision", "layout", "tenant"))
        if space_id not in self.origins:
            self._add_origin(Origin(space_id, model, revision, layout[:16], tag, None if tag else ""))

    def serves(self, fact: Served) -> None:
        """An engine reports one of its models."""
        if fact not in self.served:
            self.served[fact] = None
            self._log(fact)
            if len(self.served) > SERVED_MAX:
                del self.served[next(iter(self.served))]

    def name_of(self, model: str, revision: str) -> str:
        """The latest served model name of a namespace's model; empty if no engine has reported one."""
        return next((one.name for one in reversed(self.served) if (one.model, one.revision) == (model, revision)), "")

    def forget(self, label: str | None) -> None:
        """Drop a label whose chunks were purged on all nodes. None: all chunks were purged."""
        if label is None:
            self.late_labels.clear()
            self._pairs = 0
        else:
            self._pairs -= len(self.late_labels.pop(label, ()))
        self.shown.forget(label)
        self._rewrite()

    def learn(self, lines: Iterable[bytes], *, labels_are_names: bool) -> None:
        """Take facts in JSON, from a file or from a node that drains."""
        for line in lines:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                self._learn(_decoder.decode(line), labels_are_names)

    async def open(self, file: FactLog, chunks: Iterable[bytes] | None = None) -> None:
        """Load a file's facts, and save later ones to it. `chunks`: those of its disk, if it is on one."""
        self.opening.add(str(file.path))
        version, lines = await file.read()
        self.opening.discard(str(file.path))
        if version == 1 and chunks is not None:  # version 1 lists all of a disk's labels; its records have none
            self._table.add(chunks, 0, without=UNKNOWN)
        self.learn(lines, labels_are_names=version == 1)
        self.logs[file] = chunks is not None
        if version or chunks is not None:
            file.write(self._snapshot(is_disk=chunks is not None), replaces=True)

    async def flush(self, within_s: float) -> list[str]:
        """Wait until all facts are saved. Returns the files whose write is unfinished or has failed."""
        if saving := [file.saving for file in self.logs if file.saving is not None]:
            await asyncio.wait(saving, timeout=within_s)
        return [str(file.path) for file in self.logs if file.saving is not None or file.has_failed]

    # --- inside ----------------------------------------------------------------------------------------------------
    def _learn(self, fact: Fact, labels_are_names: bool) -> None:
        match fact:
            case Served():
                self.serves(fact)
            case KnownAgent():
                self.knows(fact)
            case DiskUser():
                self._earlier_users[fact] += 1
                if fact.name != self._user.name and self._earlier_users[fact] == fact.disks:  # it was renamed
                    self.knows(KnownAgent(fact.name, fact.epoch, has_disks=False, is_gone=True))
            case Origin():
                if fact.id not in self.origins or (self.origins[fact.id].salt is None and fact.salt is not None):
                    self._add_origin(fact)
            case Named():
                self.name(fact.keys, fact.label)
            case Labelled():
                self._table.add(fact.keys, label_set(fact.label))
                if fact.label:
                    self.add_late(fact.keys, fact.label)
                if fact.label and labels_are_names:
                    self.name(fact.keys, fact.label)

    def _add_origin(self, origin: Origin) -> None:
        if len(self.origins) >= self._origins_max:  # there may be a salt for each user
            held = self._spaces()
            self.origins = {space_id: one for space_id, one in self.origins.items() if space_id in held}
            self._origins_max = max(ORIGINS_MAX, 2 * len(self.origins))
        self.origins[origin.id] = origin
        self._log(origin)

    def _log(self, fact: Fact) -> None:
        self._lines += 1
        if self._lines > REWRITE_LINES or any(file.has_failed and self._lines % 1000 == 0 for file in self.logs):
            self._rewrite()
            return
        for file, is_disk in self.logs.items():
            if is_disk or isinstance(fact, Labelled | KnownAgent):
                file.write([fact])

    def _rewrite(self) -> None:
        self._lines = 0
        for file, is_disk in self.logs.items():
            file.write(self._snapshot(is_disk=is_disk), replaces=True)

    def _snapshot(self, *, is_disk: bool) -> list[Fact]:
        return [
            *([self._user, *self.served, *self.origins.values()] if is_disk else ()),
            *self.agents.values(),
            *(Labelled(label, list(keys)) for label, keys in self.late_labels.items()),
            *(Named(label, keys) for label, keys in self.shown.by_label().items()),
        ]

"""Provenance records ("facts"): the metadata that a purge needs beyond a chunk's own labels.

A chunk's own labels are in `kvmesh.agent.store.label_table`. This module records:

- The tenant and salt of each namespace, as hashes (tags) only, and the model names that requests use.
- The keys that an incomplete purge by label has deleted, since an absent disk's copies may lack the label.

All this is saved beside each disk's chunks, with the display names. Facts that are not about this node's own chunks are
also saved in the state folder. Display names change with each labelled request and no purge needs them, so they are
appended only once a minute. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.provenance.display_names import DisplayNames
from kvmesh.agent.store.label_table import LabelTable
from kvmesh.base.turns import in_turns
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.label_sets import UNKNOWN, label_set
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.node.purges.old_roster import OldAgent, OldRoster, OldSighting
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

SERVED_MAX: Final = 4096
UNCONFIRMED_MAX: Final = 600_000
"""The most keys of incomplete purges, at about 150 bytes each. The labels that were purged first are dropped."""
APPENDED_MIN: Final = 1000
"""The provenance files are compacted once the number of appended records and keys exceeds both this minimum and the
number that the last compaction wrote."""
STALE_S: Final = 60.0
"""The files are also compacted this long after a fact has ended, or later if they are large."""
STALE_S_PER_KEY: Final = 0.05
"""With this, such compactions write about 1 kB a second at most."""
LEARNED_AT_ONCE: Final = 2000
"""How many records and keys to load from a file before yielding to the event loop."""


class Labelled(msgspec.Struct, tag="label"):
    """A label and the chunks that have it. The empty label stands for `UNKNOWN`."""

    label: str
    keys: list[bytes]


class Named(Labelled, tag="name"):
    """A display name and the chunks of its prompt."""


class Origin(msgspec.Struct, tag="namespace", omit_defaults=True, gc=False):
    """The model, tenant and salt that a namespace belongs to, by which a purge matches its chunks."""

    id: bytes
    model: str
    revision: str
    layout: str
    tenant: str
    """The tenant's tag (`tag_of`); empty without a tenant."""
    salt: str | None
    """The salt's tag. None if only the namespace's description is known, which has one combined tag for tenant and
    salt."""
    base: Annotated[bytes, msgspec.Meta(min_length=NAMESPACE_ID_BYTES, max_length=NAMESPACE_ID_BYTES)] = b""
    """For a salted namespace: the id of the same one without the salt. Older releases did not record it."""
    tag: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")] = ""
    """The combined tag of tenant and salt, as in the namespace's description. Set only together with `base`."""

    @property
    def is_whole(self) -> bool:
        """Whether the record is complete: the namespace is known to be unsalted, or its `base` is known."""
        return self.salt == "" or bool(self.base)


class Served(msgspec.Struct, tag="served", frozen=True):
    """A name under which an engine has served a model."""

    name: str
    model: str
    revision: str


Fact = Labelled | Named | Origin | Served | OldAgent | OldSighting | DiskUser
_decoder: msgspec.json.Decoder[Fact] = msgspec.json.Decoder(Fact)


class Provenance:
    """The provenance records of the agent `user`. `on_origin` is called with the namespace id of each new `Origin`."""

    def __init__(
        self, user: DiskUser, shown: DisplayNames, table: LabelTable, on_origin: Callable[[bytes], None]
    ) -> None:
        self.user = user
        self.shown = shown
        self.unconfirmed: dict[str, set[bytes]] = {}
        """By label: the keys that have had it, and whose copies on absent disks may lack it."""
        self.origins: dict[bytes, Origin] = {}
        self.bases: Counter[bytes] = Counter()
        """By the id of an unsalted namespace: how many entries of `origins` have it as their `base`."""
        self.served: dict[Served, None] = {}
        self.logs: dict[FactLog, bool] = {}
        """The open provenance files, each with whether it is on a cache disk."""
        self.opening: set[str] = set()
        """The files that are still being read."""

        self._table = table
        self._on_origin = on_origin
        self._unconfirmed_keys = 0
        self._appended = self._compacted = 0
        self._rewrite_at = self._save_names_at = math.inf
        self._served_names: dict[tuple[str, str], str] = {}

    def name(self, chain: Sequence[bytes], label: str) -> None:
        """Give a prompt its display name."""
        self.shown.tell(chain, label)
        self._save_names_at = min(self._save_names_at, time.monotonic() + STALE_S)

    def add_unconfirmed(self, label: str, keys: Iterable[bytes]) -> None:
        """Keep the keys of a label until a purge of it is complete."""
        known = self.unconfirmed.get(label, set())
        new = set(map(bytes, keys)) - known
        if not new:
            return

        self.unconfirmed.setdefault(label, known).update(new)
        self._unconfirmed_keys += len(new)
        self._log(Labelled(label, list(new)))
        while self._unconfirmed_keys > UNCONFIRMED_MAX and len(self.unconfirmed) > 1:
            self._unconfirmed_keys -= len(self.unconfirmed.pop(next(iter(self.unconfirmed))))

    def add_origin(self, origin: Origin) -> None:
        """Record the origin of a namespace before its chunks arrive, unless an equally complete one is known."""
        known = self.origins.get(origin.id)
        if known is None or (origin.is_whole, origin.salt is not None) > (known.is_whole, known.salt is not None):
            self.origins[origin.id] = origin
            self.bases[origin.base] += 1
            self._on_origin(origin.id)
            self._log(origin)

    def drop_origin(self, space_id: bytes) -> None:
        """Forget a namespace that nothing uses."""
        base = self.origins.pop(space_id).base
        self.bases[base] -= 1
        if not self.bases[base]:
            del self.bases[base]
        self.rewrite_later()

    def described(self, space_id: bytes, description: Mapping[str, Any]) -> None:
        """Derive a namespace's origin from its description on a disk, which is all that older releases saved."""
        fields = ("model", "revision", "layout", "tenant")
        model, revision, layout, tag = (str(description.get(field)) for field in fields)
        salt = None if tag else ""
        self.add_origin(Origin(space_id, model, revision, layout[:16], tag, salt))

    def serves(self, fact: Served) -> None:
        """Record a model that an engine reports. A weight update adds nothing: a purge matches revisions by prefix."""
        for revision in _prefixes(fact.revision):
            known = Served(fact.name, fact.model, revision)
            if known in self.served:
                self.served[known] = self.served.pop(known)  # so the names that engines still report are dropped last
                return

        self.served[fact] = None
        self._served_names[fact.model, fact.revision] = fact.name
        self._log(fact)
        if len(self.served) > SERVED_MAX:
            oldest = next(iter(self.served))
            del self.served[oldest]
            if self._served_names.get((oldest.model, oldest.revision)) == oldest.name:
                del self._served_names[oldest.model, oldest.revision]

    def name_of(self, model: str, revision: str) -> str:
        """The latest served model name of a namespace's model; empty if no engine has reported one."""
        names = (self._served_names.get((model, prefix)) for prefix in _prefixes(revision))
        return next(filter(None, names), "")

    def forget_unconfirmed(self, label: str | None) -> None:
        """Drop a label whose chunks were purged on all nodes. None: all chunks were purged."""
        if labels := [known for known in self.unconfirmed if label in (None, known)]:
            self._unconfirmed_keys -= sum(len(self.unconfirmed.pop(known)) for known in labels)
            self._rewrite()

    def forget_names(self, tags: Container[str] | None, holds: Callable[[bytes], bool]) -> None:
        """Stop showing the labels with these tags (`tag_of`; None: all), except on the chunks that are held."""
        is_purged = functools.cache(lambda label: tags is None or tag_of(label) in tags)
        if self.shown.forget(lambda key, label: is_purged(label) and not holds(key)):
            self._rewrite()

    def learn(self, lines: Iterable[bytes]) -> None:
        """Merge provenance records (one JSON object each) from a file or from a draining node."""
        for fact in _facts(lines):
            self._learn(fact, labels_are_names=False)

    async def open(self, file: FactLog, chunks: Iterable[bytes] | None = None) -> OldRoster:
        """Load the records in `file`, and save later records to it. Returns those that it then no longer has.

        `chunks`: if the file is on a cache disk, the keys of that disk's chunks; otherwise None.
        """
        self.opening.add(str(file.path))
        version, lines = await file.read()
        # A version 1 file lists all of the disk's labels, while its chunk records carry none: clear `UNKNOWN`.
        if version == 1 and chunks is not None:
            async for keys in in_turns(list(chunks), LEARNED_AT_ONCE):
                self._table.add(keys, 0, without=UNKNOWN)

        roster = OldRoster()
        learned = 0
        for fact in _in_pieces(_facts(lines)):
            if isinstance(fact, OldAgent):
                roster.agents.append(fact)
            elif isinstance(fact, OldSighting):
                roster.ephemeral.append(fact.sighting)
            self._learn(fact, labels_are_names=version == 1)
            learned += _weight(fact)
            if learned >= LEARNED_AT_ONCE:
                learned = 0
                await asyncio.sleep(0)

        self.opening.discard(str(file.path))
        is_disk = chunks is not None
        self.logs[file] = is_disk
        if version or is_disk:
            file.write(self._snapshot(is_disk=is_disk), replaces=True)
        return roster

    def compact(self, now: float) -> None:
        """Rewrite the provenance files, and append the new display names, if that is due."""
        if now > self._rewrite_at:
            self._rewrite()

        if now > self._save_names_at:
            self._save_names_at = math.inf
            for label, keys in self.shown.take_changes().items():
                self._log(Named(label, keys))

    def rewrite_later(self) -> None:
        """Note that the files have facts that have ended."""
        stale_s = max(STALE_S, STALE_S_PER_KEY * self._size())
        self._rewrite_at = min(self._rewrite_at, time.monotonic() + stale_s)

    async def flush(self, within_s: float) -> list[str]:
        """Wait until all facts are saved. Returns the files whose write is unfinished or has failed."""
        self.compact(math.inf)
        saving = [file.saving for file in self.logs if file.saving is not None]
        if saving:
            await asyncio.wait(saving, timeout=within_s)
        return [str(file.path) for file in self.logs if file.saving is not None or file.has_failed]

    # --- internals -------------------------------------------------------------------------------------------------
    def _learn(self, fact: Fact, labels_are_names: bool) -> None:
        match fact:
            case Served():
                self.serves(fact)
            case Origin():
                self.add_origin(fact)
            case Named():
                self.name(fact.keys, fact.label)
            case Labelled():
                self._table.add(fact.keys, label_set(fact.label))
                if fact.label:
                    self.add_unconfirmed(fact.label, fact.keys)
                if fact.label and labels_are_names:
                    self.name(fact.keys, fact.label)

    def _log(self, fact: Fact) -> None:
        self._appended += _weight(fact)
        has_failed = any(file.has_failed for file in self.logs)
        appended_max = APPENDED_MIN if has_failed else max(APPENDED_MIN, self._compacted)
        if self._appended > appended_max:
            self._rewrite()
            return

        for file, is_disk in self.logs.items():
            if is_disk or isinstance(fact, Labelled):
                file.write([fact])

    def _size(self) -> int:
        """The records and keys that a compaction writes."""
        return len(self.origins) + len(self.served) + len(self.shown) + self._unconfirmed_keys

    def _rewrite(self) -> None:
        self._appended = 0
        self._rewrite_at = math.inf
        self._compacted = self._size()
        self.shown.take_changes()
        for file, is_disk in self.logs.items():
            file.write(self._snapshot(is_disk=is_disk), replaces=True)

    def _snapshot(self, *, is_disk: bool) -> Iterable[Fact]:
        facts: list[Fact] = []
        if is_disk:
            facts += [self.user, *self.served, *self.origins.values()]
        facts += (Named(label, keys) for label, keys in self.shown.by_label().items())
        return [*facts, *(Labelled(label, list(keys)) for label, keys in self.unconfirmed.items())]


def _facts(lines: Iterable[bytes]) -> Iterator[Fact]:
    for line in lines:
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield _decoder.decode(line)


def _in_pieces(facts: Iterable[Fact]) -> Iterator[Fact]:
    """Yield `facts`, splitting `Labelled` records into batches of at most `CHAIN_CHUNKS_MAX` keys. An unfinished purge
    can leave a label with millions of keys."""
    for fact in facts:
        if type(fact) is Labelled and len(fact.keys) > CHAIN_CHUNKS_MAX:
            for start in range(0, len(fact.keys), CHAIN_CHUNKS_MAX):
                yield Labelled(fact.label, fact.keys[start : start + CHAIN_CHUNKS_MAX])
        else:
            yield fact


def _weight(fact: Fact) -> int:
    return len(fact.keys) if isinstance(fact, Labelled) else 1


def _prefixes(revision: str) -> Iterator[str]:
    """A revision, and those to which a weight update or a LoRA adapter may have appended words, the longest first."""
    yield revision
    while " " in revision:
        revision = revision.rpartition(" ")[0]
        yield revision

"""Whose chunks are: their labels, the tenant and salt of their namespaces, and the names of their models in requests.

A purge selects by these. They outlive this node's own copies, since peers that fetched a chunk do not know its label.
They are saved beside each disk's chunks, and labels also in the state folder. Tenants and salts are kept as tags only.

Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import Namespace, unsalted
from kvmesh.tiers.fact_log import FactLog
from kvmesh.tiers.labels import Labels

LABELLED_MAX: Final = 500_000
"""Pairs of a label and a chunk, of some 150 bytes each. Beyond it labels are dropped whose chunks are gone."""
LABELS_LOOKED_AT: Final = 8
"""If all of these old labels still have chunks of their own, the last one is dropped all the same."""
ORIGINS_MAX: Final = 100_000
SERVED_MAX: Final = 4096
REWRITE_LINES: Final = 50_000
"""A file is written anew after so many more lines."""
UNKNOWN: Final = ""
"""Stands for the labels that a chunk may have had: they were dropped, or an earlier release has written it."""


class Labelled(msgspec.Struct, tag="label"):
    """These chunks have this label."""

    label: str
    keys: list[bytes]


class Origin(msgspec.Struct, tag="namespace"):
    """What a purge must know of a namespace."""

    id: bytes
    model: str
    revision: str
    layout: str
    tenant: str
    """A tag; empty for none."""
    salt: str | None
    """The same. None: only a description is known, whose tag stands for tenant and salt together."""


class Served(msgspec.Struct, tag="served", frozen=True):
    """An engine has served this model under this name."""

    name: str
    model: str
    revision: str


Fact = Labelled | Origin | Served
_decoder: msgspec.json.Decoder[Fact] = msgspec.json.Decoder(Fact)


class Provenance:
    """The facts of one node. `is_held(key)`: whether some node has a chunk. `spaces()`: the ids of the namespaces of
    which this node has some."""

    def __init__(
        self, shown: Labels, is_held: Callable[[bytes], bool], spaces: Callable[[], Collection[bytes]]
    ) -> None:
        self.shown = shown
        self.labels: OrderedDict[str, dict[bytes, None]] = OrderedDict()
        self.origins: dict[bytes, Origin] = {}
        self.served: dict[Served, None] = {}
        self.logs: dict[FactLog, bool] = {}
        """Each with whether it takes labels only."""
        self.opening: set[str] = set()
        """The files that are still being read."""
        self._is_held, self._spaces = is_held, spaces
        self._counts: Counter[bytes] = Counter()
        """By key: how many labels it has."""
        self._pairs = self._lines = 0
        self._origins_max = ORIGINS_MAX

    def label(self, chain: Sequence[bytes], label: str) -> None:
        """Give these chunks one more label."""
        self.shown.tell(chain, label)
        self._add_label(chain, label)
        for turn in itertools.count(1):
            if self._pairs <= LABELLED_MAX:
                break
            self._drop_oldest(spares=turn < LABELS_LOOKED_AT)

    def opened(self, space: Namespace) -> None:
        """Chunks of this namespace may come."""
        known = self.origins.get(space.id_bytes)
        if known is None or known.salt is None:
            tenant, salt = map(tag_of, unsalted(space.tenant))
            self._add_origin(Origin(space.id_bytes, space.model, space.revision, space.layout[:16], tenant, salt))

    def described(self, space_id: bytes, description: Mapping[str, Any]) -> None:
        """A disk has the description of a namespace, which is all that an earlier release has saved."""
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

    def forget(self, labels: Iterable[str]) -> None:
        """The chunks of these labels are purged everywhere."""
        for label in list(labels):
            self._remove_label(label)
            self.shown.forget(label)
        self._rewrite()

    def learn(self, lines: Iterable[bytes]) -> None:
        """Take facts in JSON, from a file or from a node that drains."""
        for line in lines:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                self._learn(_decoder.decode(line))

    async def open(self, file: FactLog, chunks: Iterable[bytes] | None = None) -> None:
        """Learn what a file has, and save to it from now on. `chunks`: those of its disk, if it is on one."""
        self.opening.add(str(file.path))
        lines = await file.read()
        self.opening.discard(str(file.path))
        self.learn(lines or ())
        if lines is None and chunks is not None:
            self._add_label(chunks, UNKNOWN)
        self.logs[file] = chunks is None
        if lines or chunks is not None:
            file.write(self._snapshot(labels_only=chunks is None), replaces=True)

    async def flush(self, within_s: float) -> list[str]:
        """Wait until all is saved. Returns the files that are not."""
        if saving := [file.saving for file in self.logs if file.saving is not None]:
            await asyncio.wait(saving, timeout=within_s)
        return [str(file.path) for file in self.logs if file.saving is not None or file.has_failed]

    # --- inside ----------------------------------------------------------------------------------------------------
    def _learn(self, fact: Fact) -> None:
        if isinstance(fact, Served):
            self.serves(fact)
        elif isinstance(fact, Origin):
            if fact.id not in self.origins or (self.origins[fact.id].salt is None and fact.salt is not None):
                self._add_origin(fact)
        elif fact.label == UNKNOWN:
            self._add_label(fact.keys, UNKNOWN)
        else:
            self.label(fact.keys, fact.label)

    def _add_label(self, keys: Iterable[bytes], label: str, *, is_saved: bool = False) -> None:
        known = self.labels.get(label, {})
        if new := [bytes(key) for key in dict.fromkeys(keys) if key not in known]:
            self.labels.setdefault(label, known).update(dict.fromkeys(new))
            if label != UNKNOWN:
                self._counts.update(new)
                self._pairs += len(new)
            if not is_saved:
                self._log(Labelled(label, new))

    def _remove_label(self, label: str) -> dict[bytes, None]:
        keys = self.labels.pop(label, {})
        for key in keys if label != UNKNOWN else ():
            self._pairs -= 1
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
        return keys

    def _drop_oldest(self, *, spares: bool) -> None:
        """A label that has chunks of its own stays, as the newest. Otherwise its chunks become `UNKNOWN`."""
        label = next(iter(self.labels))
        held = list(filter(self._is_held, self._remove_label(label)))
        stays = spares and any(key not in self._counts for key in held)
        self._add_label(held, label if stays else UNKNOWN, is_saved=stays or label == UNKNOWN)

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
        for file, labels_only in self.logs.items():
            if isinstance(fact, Labelled) or not labels_only:
                file.write([msgspec.json.encode(fact)])

    def _rewrite(self) -> None:
        self._lines = 0
        for file, labels_only in self.logs.items():
            file.write(self._snapshot(labels_only=labels_only), replaces=True)

    def _snapshot(self, *, labels_only: bool) -> list[bytes]:
        labels = [Labelled(label, list(keys)) for label, keys in self.labels.items()]
        return list(
            map(msgspec.json.encode, labels if labels_only else [*self.served, *self.origins.values(), *labels])
        )

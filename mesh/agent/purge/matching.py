"""Which tombstone matches a chunk, or whether this node cannot know. No I/O."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from kvmesh.agent.provenance.facts import Origin, Provenance
from kvmesh.keys.descriptions import TAIL_LAYOUT
from kvmesh.keys.label_sets import PENDING, UNKNOWN, LabelSet, bit_positions, mark_in, without_mark
from kvmesh.keys.prompts import SGLANG_LAYOUT
from kvmesh.protocol.queries.purge_log import Selector, Tombstone, is_of

SERVER_LAYOUTS: Final = ("vllm", f"{TAIL_LAYOUT}vllm", SGLANG_LAYOUT)
"""These engines may serve a model under any name, and have a cache of their own."""
VERDICTS_MAX: Final = 65_536

type Verdict = tuple[Tombstone | None, Collection[Tombstone]]
"""A tombstone that matches, and those for which the chunk's owner is unknown."""


class Matcher:
    """Tests chunks against any number of tombstones, at a cost that hardly depends on that number."""

    def __init__(self, tombstones: Iterable[Tombstone], facts: Provenance) -> None:
        self._facts = facts
        self._by_value: defaultdict[Selector, dict[str, Tombstone]] = defaultdict(dict)
        self._models: list[Tombstone] = []
        self._by_mark: dict[int, Tombstone] = {}
        self._by_last_bit: defaultdict[int, dict[LabelSet, Tombstone]] = defaultdict(dict)
        self._if_unknown: dict[Selector, list[Tombstone]] = {}
        """For each selector: one tombstone, which is `unattributed` if any is."""

        for tombstone in tombstones:
            self._by_value[tombstone.by][tombstone.value] = tombstone
            if tombstone.unattributed or tombstone.by not in self._if_unknown:
                self._if_unknown[tombstone.by] = [tombstone]

            if tombstone.by == "model":
                self._models.append(tombstone)
            elif tombstone.by == "salt":
                self._by_mark[tombstone.mark] = tombstone
            elif tombstone.bits:
                self._by_last_bit[max(tombstone.bits)][sum({1 << bit for bit in tombstone.bits})] = tombstone

        self.verdict = functools.lru_cache(VERDICTS_MAX)(self._verdict)
        """Takes a chunk's namespace id and labels."""
        self._of_model = functools.cache(self._match_model)

    def needs_labels(self, space_id: bytes) -> bool:
        """Whether the verdicts in a namespace depend on each chunk's labels or mark."""
        origin = self._facts.origins.get(space_id)
        return bool(self._by_last_bit or (self._by_mark and (origin is None or has_salt_marks(origin))))

    def may_match(self, space_id: bytes) -> bool:
        """Whether a namespace may have chunks that match, or whose owner is unknown."""
        return self.needs_labels(space_id) or any(self.verdict(space_id, 0))

    def _verdict(self, space_id: bytes, labels: LabelSet) -> Verdict:
        origin = self._facts.origins.get(space_id)
        of_model, unknown = None, self._models
        if origin is not None:
            of_model, unknown = self._of_model(origin.model, origin.revision, origin.layout)

        match = self._by_value["all"].get("") or of_model or self._match_owner(origin, labels)
        unknown = [*unknown, *(each for by in _unknown(origin, labels) for each in self._if_unknown.get(by, ()))]
        return match or next((tombstone for tombstone in unknown if tombstone.unattributed), None), unknown

    def _match_model(self, model: str, revision: str, layout: str) -> tuple[Tombstone | None, list[Tombstone]]:
        own = [(fact.name, fact.model, fact.revision) for fact in self._facts.served] if self._models else []
        own_names = {served[0] for served in own if is_of(served, model, revision)}

        unknown = []
        for tombstone in self._models:
            if tombstone.value in own_names or tombstone.names_model(model, revision):
                return tombstone, []
            has_name = own_names or any(is_of(served, model, revision) for served in tombstone.served)
            if not has_name and layout.startswith(SERVER_LAYOUTS):
                unknown.append(tombstone)
        return None, unknown

    def _match_owner(self, origin: Origin | None, labels: LabelSet) -> Tombstone | None:
        match = self._by_mark.get(mark_in(labels)) if mark_in(labels) else None
        if origin is not None:
            match = (
                match or self._by_value["tenant"].get(origin.tenant) or self._by_value["salt"].get(origin.salt or "")
            )
        if match is not None or not self._by_last_bit:
            return match

        candidates = (self._by_last_bit.get(bit, {}).items() for bit in bit_positions(without_mark(labels)))
        return next((tombstone for each in candidates for wanted, tombstone in each if labels & wanted == wanted), None)


def has_salt_marks(origin: Origin) -> bool:
    """Whether a namespace holds the pages of all salts."""
    return origin.layout.startswith(SGLANG_LAYOUT) and not origin.salt


def _unknown(origin: Origin | None, labels: LabelSet) -> Iterator[Selector]:
    """The selectors, other than the model, for which this node cannot know whether a chunk matches."""
    if labels & UNKNOWN:
        yield "label"
    if origin is None or origin.salt is None:
        yield "tenant"

    # A page that is being fetched has no mark yet. Its holder lists it if it matches.
    lacks_mark = origin is not None and has_salt_marks(origin) and not labels & PENDING
    if not mark_in(labels) and (origin is None or origin.salt is None or lacks_mark):
        yield "salt"

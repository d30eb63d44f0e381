"""One node's part of a purge. `kvmesh.client.purge` leads it through the steps of `PurgeQuery`.

From its first delete until the erase step, the node fetches no matching chunk (a *fence*): it could get the chunk back
from a peer that is not purged yet. Runs on the agent's event loop, and yields between batches so that engines are
still served.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Final, Protocol

from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.salt_marks import UNMARKED, salt_mark
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import PurgeAnswer, PurgeQuery
from kvmesh.purge.matching import Verdict, has_salt_marks, verdict_of
from kvmesh.store.chunk import Chunk
from kvmesh.store.label_table import PENDING, SATURATED_BITS, label_set, mark_in, without_mark
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX
from kvmesh.turns import in_turns

READ_AT_ONCE: Final = 8192
DELETED_AT_ONCE: Final = 512
"""How many chunks to delete before yielding to the event loop: a few milliseconds of work."""
DELETE_S: Final = 1.5
"""The time budget of one delete step. When it runs out, the step returns `is_busy` and the client sends it again."""
SAVE_S: Final = 2.0
"""The timeout for flushing the provenance files in the "forget" step, on top of the wait for the disks."""
FENCE_S: Final = 60.0
"""A purge stops blocking fetches of its matching chunks after this long without a delete step, because its client is
presumably gone."""


class TaggedPrompts(Protocol):
    """The keys that the agent keeps for routers: see `kvmesh.routing.reported_prompts`."""

    def tags(self) -> list[bytes]: ...

    def forget_if(self, tag: bytes, is_purged: Callable[[bytes, Sequence[bytes]], bool]) -> None: ...


@dataclass(slots=True)
class _Matches:
    """The result of one scan of the node's chunks."""

    sizes: dict[bytes, int] = field(default_factory=dict)
    """The size in bytes of each matching chunk, by key."""
    unattributed: int = 0


@dataclass(slots=True)
class _Deletion:
    """A delete in progress for one purge filter. It blocks fetches of matching chunks until the time `until_s`."""

    query: PurgeQuery
    verdict: Verdict
    until_s: float
    left: dict[bytes, int] = field(default_factory=dict)
    """The matching chunks that remain to be deleted: their sizes in bytes, by key."""


def reads_slots(query: PurgeQuery) -> bool:
    """Whether a step must report idle slots: a preview, the one that confirms, and one before a label is forgotten."""
    if query.step == "find":
        return query.by == "label" and bool(query.value) and not query.offset
    return query.step in ("count", "erase")


class NodePurger:
    """Executes the steps of purges on this node."""

    def __init__(self, held: HeldChunks, prompts: TaggedPrompts, tenant_names: Collection[str] = ()) -> None:
        self.lost_at: Callable[[], list[str]] = list
        """See `LabelDelivery.lost_at`. Set once the node has its discovery."""
        self.idle_slots: Callable[[], Awaitable[tuple[dict[str, str], list[str]]]] | None = None
        """See `SharedDisks.idle_slots`. Set together with `lost_at`."""
        self._prompts = prompts
        self._held = held
        self._facts = held.provenance
        self._tenant_names = tenant_names
        self._found: dict[tuple[str, str], list[bytes]] = {}
        """By selection: the matching keys, which a client reads page by page."""
        self._deletions: dict[tuple[str, str, bytes], _Deletion] = {}

    def unfenced(self, space_id: bytes, keys: Sequence[bytes]) -> Sequence[bytes]:
        """The prefix of `keys` that may be fetched: up to the first chunk that a running purge matches."""
        for selection, deletion in list(self._deletions.items()):
            if time.monotonic() > deletion.until_s:
                del self._deletions[selection]
                continue

            fenced = (index for index, key in enumerate(keys) if deletion.verdict(space_id, key))
            keys = keys[: next(fenced, len(keys))]
        return keys

    async def answer(self, query: PurgeQuery) -> PurgeAnswer:
        """Execute one step of a purge, and wait until the disks have recorded its deletes."""
        held = self._held
        if query.step in ("find", "count", "delete"):
            await held.retry_failed()

        # List the loading or unavailable disks first: the step misses their chunks even if they come up while it runs.
        away = [*self._facts.opening, *held.disks_away()]
        answer = await self._step(query)

        if query.step == "delete":
            away += await held.confirm()
        elif query.step not in ("find", "count"):
            away += await held.confirm(syncs=not held.is_erasing)
            answer.is_busy |= held.is_erasing
        if query.step == "forget":
            away += await self._facts.flush(SAVE_S)

        if self.idle_slots is not None and reads_slots(query):
            answer.idle_slots, unreached = await self.idle_slots()
            away += unreached

        answer.away = away
        return answer

    async def _step(self, query: PurgeQuery) -> PurgeAnswer:
        facts = self._facts
        match query.step:
            case "find" if query.by in ("label", "salt"):
                keys = pack_keys(await self._page(query))
                is_first_page = query.by == "label" and query.value and not query.offset
                return PurgeAnswer(keys=keys, lost_at=self.lost_at() if is_first_page else [])
            case "find":
                served = [(fact.name, fact.model, fact.revision) for fact in facts.served]
                return PurgeAnswer(served=served, models=list({origin.model for origin in facts.origins.values()}))
            case "count":
                return await self._count(query)
            case "delete":
                return await self._delete(query)
            case "erase":
                self._end_fences(query)
                self._held.erase_free()
            case "forget":
                facts.forget(None if query.by == "all" else query.value)
        return PurgeAnswer()

    def _end_fences(self, query: PurgeQuery) -> None:
        for by, value, keys in list(self._deletions):
            if by == query.by and value in (query.value, ""):
                del self._deletions[by, value, keys]

    async def _page(self, query: PurgeQuery) -> list[bytes]:
        """One page of the keys that have a label or a salt mark on this node. Other nodes' copies may lack it."""
        selection = query.by, tag_of(query.value)
        if not query.offset or selection not in self._found:
            finding = self._find(query.value) if query.by == "label" else self._find_pages(query)
            self._found[selection] = await finding

        page = self._found[selection][query.offset : query.offset + CHAIN_CHUNKS_MAX]
        if not page:
            del self._found[selection]
        return page

    async def _find_pages(self, query: PurgeQuery) -> list[bytes]:
        spaces = {space_id for space_id in self._facts.origins if has_salt_marks(self._facts, space_id)}
        if not spaces:
            return []

        verdict = self._verdict(query)
        matches = await self._scan(query, lambda space_id, key: space_id in spaces and verdict(space_id, key))
        return list(matches.sizes)

    async def _find(self, label: str) -> list[bytes]:
        sets = self._held.retention.labels.sets
        wanted = label_set(label)

        candidates: list[bytes] = []
        async for keys in in_turns(list(sets), READ_AT_ONCE):
            candidates += [key for key in keys if (labels := sets.get(key, 0)) & wanted == wanted or labels & PENDING]
        await self._held.peers.settle()

        found = dict.fromkeys(self._facts.late.by_label.get(label, ()))
        async for keys in in_turns(candidates, READ_AT_ONCE):
            found.update(dict.fromkeys(self._with_label(keys, label)))
        return list(found)

    def _with_label(self, keys: Sequence[bytes], label: str) -> list[bytes]:
        sets = self._held.retention.labels.sets
        wanted = label_set(label)
        return [key for key in keys if sets.get(key, 0) & wanted == wanted]

    async def _count(self, query: PurgeQuery) -> PurgeAnswer:
        matches = await self._scan(query, self._verdict(query))
        answer = PurgeAnswer(unattributed=matches.unattributed)
        if not matches.sizes and not query.keys:
            answer.similar = self._similar(query)

        async for keys in in_turns(list(matches.sizes), READ_AT_ONCE):
            self._add_up(answer, query, {key: matches.sizes[key] for key in keys})
        return answer

    async def _delete(self, query: PurgeQuery) -> PurgeAnswer:
        """Delete matching chunks for up to `DELETE_S`. The next step resumes from the same scan result, so that a purge
        takes linear time. Only a step that ran a fresh scan may report that no match is left."""
        selection = query.by, query.value, query.keys
        earlier = self._deletions.get(selection)
        deletion = self._deletions[selection] = _Deletion(query, self._verdict(query), time.monotonic() + FENCE_S)

        answer = PurgeAnswer()
        if earlier is not None and earlier.left and earlier.query == query:
            deletion.left = earlier.left
            answer.is_busy = True
        else:
            if query.by == "label" and query.value:
                # Remember the keys: if a node is offline, a later purge must find its copies after ours are deleted.
                self._facts.add_late(self._with_label(unpack_keys(query.keys), query.value), query.value)

            await self._forget_prompts(query, deletion.verdict)
            matches = await self._scan(query, deletion.verdict)
            deletion.left = matches.sizes
            answer.unattributed = matches.unattributed

        ends_s = time.monotonic() + DELETE_S
        while deletion.left:
            if answer.chunks and time.monotonic() > ends_s:
                answer.is_busy = True
                break

            sizes = dict(deletion.left.popitem() for _ in range(min(len(deletion.left), DELETED_AT_ONCE)))
            self._add_up(answer, query, sizes)
            self._held.delete(sizes)
            await asyncio.sleep(0)
        return answer

    async def _scan(self, query: PurgeQuery, verdict: Verdict) -> _Matches:
        candidates = self._candidates(query)
        if query.by == "salt":
            await self._held.peers.settle()  # pages that were just fetched get their marks

        sizes: dict[bytes, int] = {}
        unattributed: set[bytes] = set()
        async for chunks in in_turns(candidates, READ_AT_ONCE):
            for chunk in chunks:
                if not chunk.space_id:  # a client's scratch memory
                    continue

                key = chunk.whole or chunk.key
                is_match = verdict(chunk.space_id, key)
                if is_match:
                    sizes[key] = chunk.size_bytes
                elif is_match is None:
                    unattributed.add(key)
        return _Matches(sizes, len(unattributed))

    def _candidates(self, query: PurgeQuery) -> list[Chunk]:
        """The chunks to test: all of them, or only the page of keys that this query carries."""
        if query.by == "label" or query.keys:
            return self._held.copies_of(dict.fromkeys(unpack_keys(query.keys)))
        return self._held.copies()

    def _add_up(self, answer: PurgeAnswer, query: PurgeQuery, sizes: dict[bytes, int]) -> None:
        """Count matches in `answer`, before they are deleted."""
        answer.chunks += len(sizes)
        answer.size_bytes += sum(sizes.values())
        if query.by == "label":
            sets = self._held.retention.labels.sets
            answer.shared += sum(without_mark(sets.get(key, 0)).bit_count() > SATURATED_BITS for key in sizes)

    async def _forget_prompts(self, query: PurgeQuery, verdict: Verdict) -> None:
        """Delete the tags (content hashes) of all prompts that may match, even if their chunks are gone: a leftover tag
        would let someone confirm a guessed prompt. Deleting a tag needlessly only costs a router one tokenization."""
        listed = set(unpack_keys(query.keys))
        sets = self._held.retention.labels.sets

        def is_purged(space_id: bytes, keys: Sequence[bytes]) -> bool:
            if query.by == "label" or listed:
                return not listed.isdisjoint(keys)
            if query.by == "salt" and has_salt_marks(self._facts, space_id):
                return not keys or mark_in(sets.get(keys[0], 0)) in (UNMARKED, salt_mark(query.value))
            return verdict(space_id, b"") is not False

        async for tags in in_turns(self._prompts.tags(), DELETED_AT_ONCE):
            for tag in tags:
                self._prompts.forget_if(tag, is_purged)

    def _similar(self, query: PurgeQuery) -> list[str]:
        """Known names that resemble `query.value`, to suggest when nothing matched. Tenant names are known only from
        ``--quota``, and salts are never known in plain text."""
        names: Collection[str] = ()
        if query.by == "label":
            names = self._facts.shown.recent()
        elif query.by == "tenant":
            names = self._tenant_names
        if query.value in names:
            return []

        by_folded = {name.casefold(): name for name in names}
        return [by_folded[folded] for folded in get_close_matches(query.value.casefold(), by_folded)]

    def _verdict(self, query: PurgeQuery) -> Verdict:
        return verdict_of(query, self._facts, self._held.retention)

"""One node's part of a purge. `kvmesh.client.purge` leads it through the steps of `PurgeQuery`.

From its first delete until the erase step, the node fetches no matching chunk (a *fence*): it could get the chunk back
from a peer that is not purged yet. Runs on the agent's loop, and yields between batches so that engines are served.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from difflib import get_close_matches
from typing import Final, Protocol, TypeVar

from kvmesh.keys.descriptions import tag_of
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import PurgeAnswer, PurgeQuery
from kvmesh.provenance.facts import Origin, Provenance
from kvmesh.store.label_table import PENDING, SATURATED_BITS, label_set
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

READ_AT_ONCE: Final = 8192
DELETED_AT_ONCE: Final = 256
"""Chunks in one turn of the loop: some milliseconds of work."""
DELETE_S: Final = 1.5
"""After this time a delete step responds as busy, and the client repeats it."""
SAVE_S: Final = 2.0
"""How long a response waits for the provenance files, after it has waited for the disks."""
FENCE_S: Final = 60.0
"""A fence expires after this time without a step, because the purge's client is presumably gone."""

T = TypeVar("T")
Verdict = Callable[[bytes, bytes], bool | None]
"""Whether the purge matches a chunk, given its namespace id and key; None if this node cannot know."""


class TaggedPrompts(Protocol):
    """The keys that the agent keeps for routers: see `kvmesh.routing.reported_prompts`."""

    def tags(self) -> list[bytes]: ...

    def forget_if(self, tag: bytes, is_purged: Callable[[bytes, Sequence[bytes]], bool]) -> None: ...


class NodePurger:
    """The purges of one node."""

    def __init__(self, held: HeldChunks, prompts: TaggedPrompts, tenant_names: Collection[str] = ()) -> None:
        self._prompts = prompts
        self._held, self._facts, self._tenant_names = held, held.provenance, tenant_names
        self._found: dict[str, list[bytes]] = {}
        """By label: the matching keys, which a client reads page by page."""
        self._fences: dict[tuple[str, str, bytes], tuple[Verdict, float]] = {}

    def unfenced(self, space_id: bytes, keys: Sequence[bytes]) -> Sequence[bytes]:
        """The prefix of `keys` that may be fetched: up to the first chunk that a running purge matches."""
        for name, (verdict, until_s) in list(self._fences.items()):
            if time.monotonic() > until_s:
                del self._fences[name]
            else:
                keys = keys[: next((index for index, key in enumerate(keys) if verdict(space_id, key)), len(keys))]
        return keys

    async def answer(self, query: PurgeQuery) -> PurgeAnswer:
        """Take one step, and wait until the disks have recorded it."""
        held, facts = self._held, self._facts
        away = [*facts.opening, *held.disks_away()]  # this step misses their chunks, even if they load meanwhile
        found = await self._step(query)
        if query.step not in ("find", "count"):
            away += await held.confirm(syncs=query.step != "delete" and not held.is_erasing)
            found.is_busy |= query.step != "delete" and held.is_erasing
        if query.step == "forget":
            away += await facts.flush(SAVE_S)
        found.away = away
        return found

    async def _step(self, query: PurgeQuery) -> PurgeAnswer:
        facts = self._facts
        match query.step:
            case "find" if query.by == "label":
                return PurgeAnswer(keys=pack_keys(await self._page(query.value, query.offset)))
            case "find":
                served = [(one.name, one.model, one.revision) for one in facts.served]
                return PurgeAnswer(served=served, models=list({one.model for one in facts.origins.values()}))
            case "count" | "delete":
                return await self._delete(query)
            case "erase":
                ended = ((query.by, query.value), (query.by, ""))
                self._fences = {name: fence for name, fence in self._fences.items() if name[:2] not in ended}
                self._held.erase_free()
            case "forget":
                facts.forget(None if query.by == "all" else query.value)
        return PurgeAnswer()

    async def _page(self, label: str, offset: int) -> list[bytes]:
        """One page of the keys that have `label` on this node, or got it as a late label."""
        if not offset or label not in self._found:
            sets, wanted, keys = self._held.retention.labels.sets, label_set(label), list[bytes]()
            async for batch in _batches(list(sets), READ_AT_ONCE):
                keys += [key for key in batch if (own := sets.get(key, 0)) & wanted == wanted or own & PENDING]
            await self._held.peers.settle()
            found = list[bytes]()
            async for batch in _batches(keys, READ_AT_ONCE):
                matches = [key for key in batch if sets.get(key, 0) & wanted == wanted]
                if label:  # if a node is away, the next purge must find its copies after ours are gone
                    self._facts.add_late(matches, label)
                found += matches
            self._found[label] = list(self._facts.late_labels.get(label, found))
        if not (page := self._found[label][offset : offset + CHAIN_CHUNKS_MAX]):
            del self._found[label]
        return page

    async def _delete(self, query: PurgeQuery) -> PurgeAnswer:
        verdict = self._verdict(query)
        if query.step == "delete":
            self._fences[query.by, query.value, query.keys] = verdict, time.monotonic() + FENCE_S
            await self._forget_prompts(query, verdict)
        sizes: dict[bool | None, dict[bytes, int]] = {True: {}, False: {}, None: {}}
        async for chunks in _batches(self._held.copies(), READ_AT_ONCE):
            for chunk in chunks:
                key = chunk.whole or chunk.key
                if chunk.space_id and (is_meant := verdict(chunk.space_id, key)) is not False:  # scratch has no id
                    sizes[is_meant][key] = chunk.size_bytes
        answer, matches, ends_s = PurgeAnswer(unattributed=len(sizes[None])), sizes[True], time.monotonic() + DELETE_S
        if query.step == "count" and not matches and not query.keys:
            answer.similar = self._similar(query)
        labels = self._held.retention.labels.sets if query.by == "label" else {}
        async for keys in _batches(list(matches), DELETED_AT_ONCE):
            shared = sum(labels.get(key, 0).bit_count() > SATURATED_BITS for key in keys)
            if query.step == "delete":
                if answer.chunks and time.monotonic() > ends_s:
                    answer.is_busy = True
                    break
                self._held.delete(keys)
            answer.chunks += len(keys)
            answer.shared += shared
            answer.size_bytes += sum(map(matches.__getitem__, keys))
        return answer

    async def _forget_prompts(self, query: PurgeQuery, verdict: Verdict) -> None:
        """Delete the tags of the prompts that may match, also if their chunks are gone: a tag confirms a guessed
        prompt. A tag too many costs a router one tokenization."""
        listed = set(unpack_keys(query.keys))

        def is_purged(space_id: bytes, keys: Sequence[bytes]) -> bool:
            return not listed.isdisjoint(keys) if query.by == "label" else verdict(space_id, b"") is not False

        async for tags in _batches(self._prompts.tags(), DELETED_AT_ONCE):
            for tag in tags:
                self._prompts.forget_if(tag, is_purged)

    def _similar(self, query: PurgeQuery) -> list[str]:
        """Tenants are known by name only from ``--quota``, and salts never."""
        names = (
            self._facts.shown.recent() if query.by == "label" else self._tenant_names if query.by == "tenant" else ()
        )
        folded = {name.casefold(): name for name in names}
        return (
            [] if query.value in names else [folded[one] for one in get_close_matches(query.value.casefold(), folded)]
        )

    def _verdict(self, query: PurgeQuery) -> Verdict:
        doubt = query.unattributed or None
        if query.by == "label":
            listed, if_listed = set(unpack_keys(query.keys)), bool(query.value) or doubt
            return lambda _, key: key in listed and if_listed
        of_space = functools.cache(lambda space_id: _matches(self._facts, space_id, query))
        return lambda space_id, _: doubt if (is_meant := of_space(space_id)) is None else is_meant


async def _batches(items: Sequence[T], size: int) -> AsyncIterator[Sequence[T]]:
    for start in range(0, len(items), size):
        if start:
            await asyncio.sleep(0)
        yield items[start : start + size]


def _matches(facts: Provenance, space_id: bytes, query: PurgeQuery) -> bool | None:
    """Whether the purge matches the chunks of a namespace; None if this node cannot know."""
    origin = facts.origins.get(space_id)
    if query.by == "all" or origin is None:
        return query.by == "all" or None
    if query.by == "model":
        names = {name for name, model, revision in query.served if _is_of(origin, model, revision)}
        if query.value in (origin.model, *names):
            return True
        return False if names or not origin.layout.startswith("vllm") else None  # it may be served under any name
    if (origin.tenant if query.by == "tenant" else origin.salt) == tag_of(query.value):
        return True
    return None if origin.salt is None else False


def _is_of(origin: Origin, model: str, revision: str) -> bool:
    """LoRA adapters, updated weights and encoder outputs add words to the revision of their model."""
    is_model = origin.model in (model, f"{model} encoder", f"{model} encoder widths")
    return is_model and f"{origin.revision} ".startswith(f"{revision} ")

"""An agent's answers to the steps of a purge, which `coordinator` leads. Runs on the agent's event loop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from difflib import get_close_matches
from typing import Final

import msgspec

from kvmesh.agent.purge.custodies import DiskCustodies
from kvmesh.agent.purge.matching import Matcher
from kvmesh.agent.purge.purger import POLL_S, SAVE_S, TALLIES_MAX, NodePurger, Tally
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.bounded import BoundedDict
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.label_sets import mark_in
from kvmesh.keys.salt_marks import salt_mark
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries.purge_log import Tombstone
from kvmesh.protocol.queries.purges import LaggingEngine, PurgeStepAnswer, PurgeStepQuery
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

OPENING_WAIT_S: Final = 2.0


class AgentSteps:
    """`lagging`: returns the engines that have yet to follow a tombstone. `tenant_names`: those of ``--quota``."""

    def __init__(
        self,
        held: HeldChunks,
        purger: NodePurger,
        custodies: DiskCustodies,
        lagging: Callable[[Tombstone], list[LaggingEngine]],
        tenant_names: Collection[str],
    ) -> None:
        self._held = held
        self._facts = held.provenance
        self._purger = purger
        self._custodies = custodies
        self._lagging = lagging
        self._tenant_names = tenant_names
        self._found: BoundedDict[str, list[bytes]] = BoundedDict(TALLIES_MAX)
        """By a tombstone's id: the matching keys, which the coordinator reads page by page."""

    async def answer(self, query: PurgeStepQuery) -> PurgeStepAnswer:
        """Execute one step."""
        tombstone = query.tombstone
        answer = PurgeStepAnswer()
        match query.step:
            case "find":
                away = await self._away()
                answer = await self._find(query)
                answer.away = away
            case "list":
                tally = self._purger.tallies.get(tombstone.id) or Tally()
                tally.listed.update(dict.fromkeys(unpack_keys(query.keys), tombstone))
                self._purger.tallies.put(tombstone.id, tally)
            case "wait":
                answer.is_busy = self._purger.is_busy(tombstone) or self._custodies.has_loading_disk
                answer.engines = self._lagging(tombstone)
            case "count":
                answer = await self._count(query)
            case "forget":
                self._facts.forget_unconfirmed(query.value or None)
                answer.is_busy = bool(await self._facts.flush(SAVE_S))
                answer.away = [str(file.path) for file in self._facts.logs if file.has_failed] + self._held.disks_away()
        return answer

    async def _away(self) -> list[str]:
        """The disks and files that a scan would miss, after a short wait for those that are about to open."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OPENING_WAIT_S):
                while self._custodies.has_loading_disk:  # noqa: ASYNC110 - the disks have no event for this
                    await asyncio.sleep(POLL_S)

        await self._held.retry_failed()
        return [*self._facts.opening, *self._held.disks_away()]

    async def _find(self, query: PurgeStepQuery) -> PurgeStepAnswer:
        """This agent's models, or one page of the keys that have the label or the salt's mark here."""
        facts = self._facts
        tombstone = msgspec.structs.replace(query.tombstone, unattributed=False)
        if tombstone.by == "model":
            served = [(fact.name, fact.model, fact.revision) for fact in facts.served]
            models = list({origin.model for origin in facts.origins.values()})
            return PurgeStepAnswer(served=served, models=models, other_flag=self._other_flag(query))

        keys = self._found.pop(tombstone.id, None) if query.offset else None
        if keys is None:
            await self._held.peers.settle()
            if tombstone.by == "salt":
                keys = await self._marked(tombstone)
            else:
                keys = await self._held.labelled(query.value, for_purge=not query.is_dry_run)

        page = keys[query.offset : query.offset + CHAIN_CHUNKS_MAX]
        if len(page) == CHAIN_CHUNKS_MAX:
            self._found.put(tombstone.id, keys)
        return PurgeStepAnswer(keys=pack_keys(page))

    async def _marked(self, tombstone: Tombstone) -> list[bytes]:
        matches, _ = await self._purger.scan(Matcher([tombstone], self._facts), {}, self._held.indexes())
        return [key for key in matches if mark_in(self._held.retention.labels.sets.get(key, 0))]

    async def _count(self, query: PurgeStepQuery) -> PurgeStepAnswer:
        """What the purge has deleted here, or would; and what it cannot reach."""
        tombstone = query.tombstone
        tally = self._purger.tallies.pop(tombstone.id, None) or Tally()
        away = await self._away()

        listed = tally.listed if query.is_dry_run else {}
        matches, unknown = await self._purger.scan(Matcher([tombstone], self._facts), listed, self._held.indexes())
        if query.is_dry_run:
            for key, (_, size_bytes) in matches.items():
                self._purger.add_up(tally, key, tombstone, size_bytes)
        else:
            away += self._purger.unerased_files

        answer = PurgeStepAnswer(tally.chunks, tally.size_bytes, tally.shared, unknown, away=away)
        if tally.chunks == tally.shared and tombstone.by != "all":
            answer.similar = self._similar(query)
            answer.other_flag = self._other_flag(query)
        return answer

    def _other_flag(self, query: PurgeStepQuery) -> str:
        """The selector, other than the purge's, whose known tenant or salt the name is; empty if there is none."""
        by = query.tombstone.by
        tag = tag_of(query.value)
        origins = self._facts.origins.values()
        if by != "tenant" and any(origin.tenant == tag for origin in origins):
            return "tenant"

        marks = map(mark_in, set(self._held.retention.labels.sets.values()))
        is_salt = by != "salt" and (any(origin.salt == tag for origin in origins) or salt_mark(query.value) in marks)
        return "salt" if is_salt else ""

    def _similar(self, query: PurgeStepQuery) -> list[str]:
        """Known names that resemble `query.value`, to suggest when nothing matched. Tenant names are known only from
        ``--quota``, and salts are never known in plain text."""
        names: Collection[str] = ()
        if query.tombstone.by == "label":
            names = self._facts.shown.recent()
        elif query.tombstone.by == "tenant":
            names = self._tenant_names
        if query.value in names:
            return []

        by_folded = {name.casefold(): name for name in names}
        return [by_folded[folded] for folded in get_close_matches(query.value.casefold(), by_folded)]

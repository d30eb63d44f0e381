"""The tables whose rows no event ends, so that only a bound does. `test_growth` runs with each bound `lowered`."""

from typing import NamedTuple


class Bound(NamedTuple):
    table: str
    constant: str
    lowered: object
    reason: str
    at_the_bound: str


OLDEST_GOES = "the oldest row goes"
BEGINS_ANEW = "it is emptied, and filled again on demand"
VLLM = "kvmesh.engines.vllm"

BOUNDS = (
    # Agents, routers and controllers.
    Bound("Journal._ring", "kvmesh.discovery.journal.journal.Journal.__init__.__kwdefaults__", {"ring_entries": 512},
          "a follower may have missed any of the latest entries", "a follower that is further behind takes a snapshot"),
    Bound("DepartureLog._nodes", "kvmesh.discovery.journal.departures._NODE_BITS", 2,
          "the reason of a miss names a node that is gone", "earlier losses are forgotten"),
    Bound("DepartureLog._totals", "kvmesh.discovery.journal.departures.TOTALS_MAX", 8,
          "a chunk of any age may be missed", "older totals are thinned out, which overstates distances"),
    Bound("ChunkIndex._equal", "kvmesh.discovery.journal.index._EQUAL_MAX", 1,
          "it only saves memory, and does not count its rows' users", BEGINS_ANEW),
    Bound("PurgeLog.tombstones", "kvmesh.protocol.queries.purge_log.KEPT_MAX", 8,
          "a disk may return after any time", "a store that has missed a dropped one is emptied"),
    Bound("file .purges", "kvmesh.node.purges.log_file.APPENDED_MAX", 0,
          "an append costs less than a new file", "the file is written anew"),
    Bound("PurgeLog.custodies", "kvmesh.node.purges.log.GONE_KEPT_MAX", 6,
          "a node that was away may still expect a disk that was declared gone", "the oldest gone disk goes"),
    Bound("AgentLoads._is_on_this_host", "kvmesh.node.scoring.loads.AGENTS_KEPT_MAX", 8,
          "an address is warned of once", OLDEST_GOES),
    # Agents.
    Bound("Chains._prompt_ends", "kvmesh.agent.store.chains.PROMPT_ENDS_MAX", 16,
          "the chunk may be saved later, or never", "the oldest one's branch is judged by its size alone"),
    Bound("PrefixPlaces._by_end", "kvmesh.agent.store.places.CHAINS_MAX", 4,
          "a save does not announce its end", "the oldest set is built again on demand"),
    Bound("DisplayNames._labels", "kvmesh.agent.provenance.display_names.LABELLED_CHUNKS_MAX", 64,
          "the chunks may be on any node", OLDEST_GOES),
    Bound("Provenance.served", "kvmesh.agent.provenance.facts.SERVED_MAX", 6,
          "a cache node may hold a model's chunks, and not know its name", "the least recently served name goes"),
    Bound("PeerReads._probed_until", "kvmesh.agent.tiers.peer_reads.PROBED_MAX", 16,
          "a peer may never read the chunks that it was offered", OLDEST_GOES),
    Bound("RetentionHints._turns", "kvmesh.agent.tiers.hints.TURNS_MAX", 2,
          "a next turn may never come", OLDEST_GOES),
    Bound("Usage._last", "kvmesh.agent.usage.counters.GETS_REMEMBERED_MAX", 8,
          "explain --last shows the latest requests, however old", OLDEST_GOES),
    Bound("_Queue.entries", "kvmesh.agent.usage.reported_prompts.TABLE_BYTES_MAX", 8000,
          "a conversation does not announce its end", "a later turn of the oldest one is tokenized"),
    # Routers.
    Bound("PromptHistories._by_prefix", "kvmesh.node.scoring.history.TABLE_BYTES_MAX", 16_000,
          "a conversation does not announce its end", "the oldest one's keys are queried from its agent"),
    Bound("GpuCache._unused", "tests.days.engines.Vllm.cache_tokens", 8192,
          "it models an engine's own cache, and has the size that the engine reports", OLDEST_GOES),
    Bound("EngineSelector._candidates", "kvmesh.router.decision.MODELS_KEPT_MAX", 1,
          "a cache by model", BEGINS_ANEW),
    Bound("KnownModels._unloaded", "kvmesh.router.engines.known_models.FORMER_NAMES_MAX", 2,
          "an unloaded adapter must not be taken for an alias of its base model", OLDEST_GOES),
    Bound("KnownModels._bases", "kvmesh.router.engines.known_models.ADAPTERS_MAX", 2,
          "an adapter that no engine lists any more may still be loaded on demand", OLDEST_GOES),
    Bound("SelfCheck._recent", "kvmesh.router.engines.self_check.RECENT_REQUESTS", 16,
          "it judges the latest requests, however old", OLDEST_GOES),
    # Connectors and their connections.
    Bound("SessionSpaces._open", "kvmesh.protocol.messages.SESSION_SPACES_MAX", 8,
          "a client closes no namespace", "the oldest is closed, and opened again on demand"),
    Bound("CacheSpaces._known", f"{VLLM}.scheduler.spaces.SPACES_MAX", 1,
          "a cache by salt", BEGINS_ANEW),
    Bound("CacheSpaces._seen", f"{VLLM}.scheduler.spaces.ADAPTERS_TOLD_MAX", 2,
          "vLLM does not tell that it has unloaded an adapter", OLDEST_GOES),
    Bound("LoadedAdapters._by_id", f"{VLLM}.scheduler.adapters.ADAPTERS_MAX", 3,
          "vLLM does not tell that it has unloaded an adapter", OLDEST_GOES),
    Bound("LoadedAdapters._first", f"{VLLM}.scheduler.adapters.ADAPTERS_MAX", 3,
          "vLLM's own cache may have blocks of a replaced adapter", "requests with new adapters get a salt"),
    Bound("WeightUpdates._versions", f"{VLLM}.weight_updates.VERSIONS_MAX", 14,
          "a repeated version may name other weights", "the engine shares with no other, and doctor says so"),
    Bound("ActiveSaves._saved_at", f"{VLLM}.scheduler.active_saves.CHAIN_CHUNKS_MAX", 64,
          "a lookup that began before a save may end at any time", OLDEST_GOES),
    Bound("SavePlanner._hit_ends", f"{VLLM}.scheduler.saves.HIT_ENDS_MAX", 4,
          "a second hit may never come", OLDEST_GOES),
    Bound("PageSalts._marks", "kvmesh.engines.sglang.salts.FIRST_PAGES_MAX", 8,
          "SGLang may save a request's pages at any later time", "a page of the oldest prompt is saved without a mark"),
    Bound("PageLabels._older", "kvmesh.engines.sglang.labels.GENERATION_PAGES_MIN", 64,
          "SGLang does not tell that it has dropped a page", "a forgotten page is saved as of unknown owner"),
    Bound("TransferStats.saves", "kvmesh.engines.sglang.pool_storage._TRANSFERS_KEPT", 8,
          "SGLang reads them only if its metrics are on", OLDEST_GOES),
)  # fmt: skip

VARYING = ("ExtentAllocator._size_at", "ExtentAllocator._offset_before", "ExtentAllocator._offsets_of_size")
"""The holes of memory and disks, which purges and evictions leave. At most every other page begins one."""

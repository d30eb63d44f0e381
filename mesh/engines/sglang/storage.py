"""The storage backend that SGLang creates in each of its processes.

The methods convert their arguments and pass them on to `pool_storage` and `spaces`. Only `__init__` raises, for a wrong
setting.

A model may have more pools than its KV pool (an indexer, a draft model, the states of a hybrid model).
SGLang uses the "v2" methods for these. Each pool has a namespace of its own, and a prefix can be used as far as
all pools have it.

Written for the interface of SGLang 0.5.23 and 1.0.1 (``sglang/srt/mem_cache/hicache_storage.py``).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import torch
from sglang.srt.mem_cache import hicache_storage as interface
from sglang.version import __version__

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.cost.load_choice import lengths_worth_loading
from kvmesh.cost.price import prefix_costs_s
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.notices import Notices
from kvmesh.engines.purges import covers
from kvmesh.engines.releases import warn_if_untested
from kvmesh.engines.sglang import hooks, identity, model_files, ranks, steps, updates
from kvmesh.engines.sglang.arguments import warn_of_arguments, warn_of_page_size
from kvmesh.engines.sglang.identity import KV
from kvmesh.engines.sglang.labels import PageLabels
from kvmesh.engines.sglang.memory import HostPages
from kvmesh.engines.sglang.pool_storage import Backend, PoolStorage
from kvmesh.engines.sglang.purges import FirstRankPurges, OtherRankPurges, PurgeRelay
from kvmesh.engines.sglang.reports import Reporter, Serving
from kvmesh.engines.sglang.spaces import PoolSpaces
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.queries.purge_log import Tombstone

log = logging.getLogger("sglang.kvmesh")


class MeshStorage(interface.HiCacheStorage):  # type: ignore[misc]
    """Shares the engine's KV cache through the local agent of kvmesh.

    Settings, all optional, in ``--hicache-storage-backend-extra-config``:

    `socket`: the path of the agent's socket.
    `model`, `revision`, `tenant`: part of the namespace; only engines with equal values share their cache.
    `deadline_s`: the deadline for loading one batch of up to 128 pages.
    `engine_url`: this server's URL, for routers.
    """

    rank_keyed_mha_drafts = True
    """Tells SGLang 1.0 that each rank saves its own heads of a draft model, even if a single rank saves the KV cache
    of the MLA target model."""

    def __init__(self, storage_config: Any, kwargs: dict[str, Any] | None = None) -> None:
        """Called by SGLang. Raises `ValueError` for a wrong setting."""
        del kwargs  # SGLang's factory passes none
        self._config = storage_config
        self._notices = Notices(log)
        self._settings = identity.settings(storage_config.extra_config or {}, self._notices)

        is_first = _is_first_rank(storage_config)
        url = self._settings.get("engine_url", "")
        self._link = AgentLink(connect_to(self._settings.get("socket"), url if is_first else ""), log=log)
        self._backend = Backend(
            self._link,
            self._settings.get("deadline_s"),
            lambda: self._spaces.weights(),
            lambda: self._steps.is_active,
            labels=PageLabels(self._host_pages, _evicts_by_recency),
        )
        self._pools: dict[str, PoolStorage] = {}
        pages: Any = None
        self._no_pool = PoolStorage(self._backend, pages, lambda: None)
        """Stands in for a pool that is not shared. It has no namespace, so every call is a miss."""
        self._is_off = False
        """True after `close`, and if one of the pools cannot be shared."""

        self._watch = updates.watch_caller()
        if self._watch is not None:
            self._watch.use_name(self._settings.get("revision"))
            if self._watch.has_computed:
                self._backend.labels.note_unseen_requests()
        self._spaces = PoolSpaces(self._find_model, self._notices, self._settings.get("tenant", ""), self._watch)

        if is_first:
            warn_if_untested("SGLang", __version__, self._notices)

        purges = self._new_purges()
        self._backend.read_purges = purges.read_log

        serving = Serving(_served_name, url, storage_config.pp_size, _add_server, _is_buffer_only)
        self._reporter = Reporter(
            self._link,
            self._shared_pools,
            self._backend.labels,
            purges,
            serving if is_first else None,
            self._notices,
            self._backend.deadline_s,
        )
        may_flush = storage_config.pp_size == 1 or not __version__.startswith("0.")  # its stages do not vote
        self._steps: steps.StepWatcher = steps.StepWatcher(
            self._reporter, self._backend.salts, self._backend.labels, self._notices, may_flush=may_flush
        )
        hooks.watch(self._steps)
        self._reporter.start()

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register the pool for all methods but the "v2" ones."""
        super().register_mem_pool_host(mem_pool_host)
        self._add(KV, mem_pool_host)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        """Register one of the pools for the "v2" methods."""
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if str(host_pool_name) != KV:
            self._add(str(host_pool_name), host_pool)

    # --- the KV pool -----------------------------------------------------------------------------------------------
    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        """How many leading pages can be loaded in time, and faster than they are prefilled."""
        available = self._pool(KV).count_available(keys)
        return max(self._usable_lengths(keys[:available], ()), default=0)

    def exists(self, key: str) -> bool:
        """Whether this page can be loaded in time."""
        return self.batch_exists([key]) == 1

    def batch_get_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        """Copy pages into the pool. Returns for each whether it was loaded."""
        return self._pool(KV).load(keys, host_indices)

    def batch_set_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        """Store pages of the pool. Returns False for each that the agent has refused."""
        if not self._config.is_storage_writer:
            return [True] * len(keys)  # another rank stores the same pages
        if not self._steps.is_active:  # otherwise `Reporter` saves the prefix again when a request starts
            self._pool(KV).save_again(_prefix(extra_info), computed_pages=len(keys))
        return self._pool(KV).save(keys, host_indices, _prefix(extra_info))

    def batch_get(self, keys: list[str], target_locations: Any = None, target_sizes: Any = None) -> list[Any]:
        """Copy pages into tensors of their size. Returns None for each page that is not there."""
        if target_locations is None:
            target_locations = [None] * len(keys)
        return self._pool(KV).load_flat(keys, target_locations)

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> torch.Tensor | None:
        """Copy a page into a tensor of its size, or a new one. Returns None if it is not there."""
        [page] = self.batch_get([key], [target_location])
        assert page is None or isinstance(page, torch.Tensor)
        return page

    def batch_set(
        self, keys: list[str], values: Any = None, target_locations: Any = None, target_sizes: Any = None
    ) -> bool:
        """Store tensors of a page's size. Returns False if the agent has refused one."""
        if values is None:
            return False
        return not self._config.is_storage_writer or all(self._pool(KV).save_flat(keys, values))

    def set(self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        """Store a tensor of a page's size. Returns False if the agent has refused it."""
        return value is not None and self.batch_set([key], [value])

    # --- several pools ---------------------------------------------------------------------------------------------
    def batch_exists_v2(self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None) -> Any:
        """How many pages of a prefix can be loaded, so that all pools have what they need.

        The result has all such lengths, since another rank may not have the longest one.
        """
        available = self._pool(KV).count_available(keys)
        usable = self._usable_lengths(keys[:available], pool_transfers or ())
        pages_by_pool = {KV: available} if available else {}
        return interface.PoolTransferResult(max(usable, default=0), pages_by_pool, usable)

    def batch_get_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        """As `batch_get_v1`, for several pools."""
        return self._each(transfers, PoolStorage.load)

    def batch_set_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        """As `batch_set_v1`, for several pools. SGLang skips it on ranks whose pages are only replicas."""
        prefix = _prefix(extra_info)
        return self._each(transfers, lambda pool, keys, host_indices: pool.save(keys, host_indices, prefix))

    # --- the rest --------------------------------------------------------------------------------------------------
    def clear(self) -> None:
        """Hide all pages stored so far, also after a restart. Nothing is deleted, since SGLang's clients may request a
        clear. The agents evict the pages when they need the space."""
        self._spaces.clear()

    def get_stats(self) -> Any:
        """The transfers since the last call, as SGLang's `StorageMetrics`. None if SGLang does not collect them."""
        if not self._config.enable_storage_metrics:
            return None
        from sglang.srt.observability.metrics_collector import StorageMetrics

        loads, saves = self._backend.stats.take()
        return StorageMetrics(
            prefetch_pgs=[pages for pages, _, _ in loads],
            backup_pgs=[pages for pages, _, _ in saves],
            prefetch_bandwidth=[size / seconds / 1e9 for _, seconds, size in loads],
            backup_bandwidth=[size / seconds / 1e9 for _, seconds, size in saves],
        )

    def close(self) -> None:
        """Disconnect from the agent. From now on every call is a miss. Stored pages stay."""
        self._is_off = True
        self._steps.is_active = False
        self._link.close()
        self._reporter.close()

    # --- internals -------------------------------------------------------------------------------------------------
    def _new_purges(self) -> FirstRankPurges | OtherRankPurges:
        store = ranks.store_of_backend(self._config)
        relay = None if store is None else PurgeRelay(store)
        if not _is_first_rank(self._config):
            purges = OtherRankPurges(self._backend.labels, relay, self._is_concerned)
            purges.skip_earlier(self._link)
            return purges

        return FirstRankPurges(
            self._link,
            self._backend.labels,
            relay,
            concerns=self._is_concerned,
            is_followed=lambda: self._steps.is_active,
            has_cache=lambda: self._steps.has_cache,
        )

    def _is_concerned(self, tombstone: Tombstone) -> bool:
        """False for a purge of another tenant or model. Until the weights are read, any model may be this one."""
        if tombstone.by == "tenant":
            return tombstone.value == tag_of(self._settings.get("tenant", ""))

        space = self._pools[KV].space() if KV in self._pools else None
        return tombstone.by != "model" or space is None or covers(tombstone, space, [_served_name()], "", "")

    def _find_model(self) -> identity.ServedModel:
        from sglang.srt.runtime_context import get_server_args

        args = get_server_args()
        if _is_first_rank(self._config):
            warn_of_arguments(args, self._notices, has_url=bool(self._settings.get("engine_url")))

        revision = self._settings.get("revision")
        model = identity.model_of(args, name=self._settings.get("model"), revision=revision)
        if self._watch is not None:
            model_files.check(args, has_revision=revision is not None, is_attached_late=self._watch.is_attached_late)
        return model

    def _add(self, name: str, host_pool: Any) -> None:
        try:
            identity.check_ranks(self._config)
            pages = HostPages(host_pool)
        except UnsupportedModelError as error:
            if not self._is_off:
                self._notices.refuse(str(error))
            self._is_off = True  # the other pools are of no use without this one
            return

        if name == KV:
            warn_of_page_size(pages.page_tokens, self._notices)

        def make(model: identity.ServedModel) -> Namespace:
            tenant = self._settings.get("tenant", "")
            key_tokens = self._key_tokens()
            return identity.space_of(
                self._config, __version__, pages, name, model, tenant=tenant, key_tokens=key_tokens
            )

        self._pools[name] = PoolStorage(self._backend, pages, lambda: self._spaces.of(name, make))
        if pages.kind == "MambaPoolHost":
            self._pools[name].window = AttentionWindow(1)  # known before any lookup, unlike a sliding window

    def _shared_pools(self) -> dict[str, PoolStorage]:
        return {} if self._is_off else dict(self._pools)

    def _pool(self, name: str) -> PoolStorage:
        is_blind = self._watch is not None and self._watch.is_blind
        return self._no_pool if self._is_off or is_blind else self._pools.get(name, self._no_pool)

    def _usable_lengths(self, keys: Sequence[str], transfers: Iterable[Any]) -> list[int]:
        """The prefix lengths, in pages, that all pools can serve, up to the length that saves the most time.

        `keys`: the pages that the KV pool has. SGLang takes the shortest result of all ranks.
        """
        pools = [(self._pool(KV), AttentionWindow())]
        for transfer in transfers:
            pool = self._pool(str(transfer.name))
            if transfer.hit_policy == interface.PoolHitPolicy.ALL_PAGES:
                keys = keys[: pool.count_available(keys)]
                pools.append((pool, AttentionWindow()))
            elif transfer.hit_policy == interface.PoolHitPolicy.TRAILING_PAGES:
                reach = max(1, len(transfer.keys or ())) * self._key_tokens()
                pool.window = AttentionWindow(max(pool.window.reach or 0, reach))
                pools.append((pool, AttentionWindow(reach)))
            else:
                return []

        if not keys:
            return []
        return self._lengths_worth_loading(keys, pools)

    def _lengths_worth_loading(
        self, keys: Sequence[str], pools: Sequence[tuple[PoolStorage, AttentionWindow]]
    ) -> list[int]:
        """The prefix lengths, in pages, for which every pool can fetch the pages that its attention window needs.

        Lengths beyond the one that saves the most time compared with prefill are left out.
        """
        prefill = self._reporter.rate.break_even
        times = [(window, pool.fetch_times(keys)) for pool, window in pools if prefill or window.reach]
        costs_s = [self._config.pp_size * cost_s for cost_s in prefix_costs_s(times, len(keys), self._key_tokens())]
        return lengths_worth_loading(self._reporter.rate, costs_s, self._key_tokens())

    def _host_pages(self) -> int:
        pool = self._pools.get(KV)
        return 0 if pool is None else pool.pages.size_bytes // pool.pages.page_bytes

    def _key_tokens(self) -> int:
        """The tokens that one page name stands for. All pools use the KV pool's names, whatever their own page size."""
        return self._pools[KV].pages.page_tokens if KV in self._pools else 0

    def _each(
        self, transfers: Any, move: Callable[[PoolStorage, Sequence[str], torch.Tensor], list[bool]]
    ) -> dict[str, list[bool]]:
        results = {}
        for transfer in transfers:
            keys = transfer.keys or []
            if transfer.host_indices is None:
                results[transfer.name] = [False] * len(keys)
            else:
                results[transfer.name] = move(self._pool(str(transfer.name)), keys, transfer.host_indices)
        return results


def _is_first_rank(config: Any) -> bool:
    return bool(config.tp_rank == config.pp_rank == config.attn_cp_rank == 0)


def _add_server(report: EngineReport) -> EngineReport:
    """A copy of `report` that identifies this rank's API server.

    Only the first node has one (``sglang/srt/entrypoints/engine.py``). The Rust server is the exception: it listens on
    each node that leads a data-parallel rank (``node_listener_ports`` in ``sglang/srt/rust_server``).
    """
    from sglang.srt.runtime_context import get_server_args

    args = get_server_args()
    has_rust_server = os.environ.get("SGLANG_RUST_SERVER", "").lower() in ("1", "true", "yes", "y")
    server_id = "" if has_rust_server else getattr(args, "dist_init_addr", None) or ""
    is_headless = bool(server_id and getattr(args, "node_rank", 0))
    return msgspec.structs.replace(report, server_id=server_id, is_headless=is_headless, port=getattr(args, "port", 0))


def _is_buffer_only() -> bool:
    from sglang.srt.runtime_context import get_server_args

    return getattr(get_server_args(), "hicache_host_memory_mode", "") == "buffer_only"


def _evicts_by_recency() -> bool:
    from sglang.srt.runtime_context import get_server_args

    return getattr(get_server_args(), "radix_eviction_policy", "lru") == "lru"


def _served_name() -> str:
    from sglang.srt.runtime_context import get_server_args

    args = get_server_args()
    return str(getattr(args, "served_model_name", None) or args.model_path)


def _prefix(extra_info: Any) -> Sequence[str]:
    """The names of the pages before this call's, if SGLang passes them (``hicache_storage_pass_prefix_keys``)."""
    return getattr(extra_info, "prefix_keys", None) or ()

"""One engine core's progress through its agent's purges.

An idle or paused engine takes no steps, so the thread that polls does all that the agent waits for:

    fenced    It closes the `Fence` of each covered request, and waits for the saves that the workers have already.
    dropped   It queues the tombstones. The scheduler's thread applies them to vLLM's caches before its next lookup.

A request carries its own state, and so stays known for as long as vLLM or a save refers to it. vLLM may cache blocks of
a request after it has finished.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, Final

import msgspec

from kvmesh.base.errors import KVMeshError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.purges import PurgeFollower
from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.purging.encoder_cache import EncoderCache
from kvmesh.engines.vllm.purging.fence import Fence, Followed
from kvmesh.engines.vllm.purging.prefix_cache import PrefixCache
from kvmesh.engines.vllm.purging.usage import Scope, Selection, Usage
from kvmesh.protocol.engine_report import PurgeProgress
from kvmesh.protocol.queries.purge_log import EVERYTHING, KEPT_MAX, Tombstone

POLL_S: Final = 0.5
"""How often an engine asks its agent for new purges."""
FENCE_CHECK_S: Final = 0.05
"""How often it looks whether the saves that a purge waits for have ended."""

_ATTRIBUTE: Final = "kvmesh_purges"
"""Of a request: its `RequestState`. Of a scheduler: its `EnginePurges`."""

log = logging.getLogger("vllm.kvmesh")


class RequestState(Fence):
    """A request's fence, and what purges compare."""

    def __init__(self, usage: Usage, purges: EnginePurges) -> None:
        super().__init__()
        self.usage = usage
        self._purges = purges

    def followed(self) -> Followed:
        """See `Fence`."""
        return Followed(self.usage, *self._purges.followed)


class EnginePurges:
    """Construct it within vLLM's scheduler, which it finds on the call stack. It polls at once, while the engine's
    cache is empty, so that earlier purges cost nothing."""

    def __init__(self, link: AgentLink, scope: Scope) -> None:
        self.scopes = [scope]
        self.count = 0
        """Grows whenever purges have closed their fences."""
        self.followed = (0, "")
        """See `Followed`."""

        self._link = link
        self._follower = PurgeFollower()
        self._poll_at = 0.0
        self._polling = threading.Lock()
        self._awaited: list[Fence] = []
        """The closed fences that had saves at the workers."""

        self._lock = threading.Lock()
        self._states: weakref.WeakSet[RequestState] = weakref.WeakSet()
        self._for_blocks: list[Tombstone] = []
        self._for_outputs: list[Tombstone] = []
        """The purges that are not applied to the prefix cache yet, and to the encoder cache."""

        self._prefix_cache: PrefixCache | None = None
        self._encoder_cache: EncoderCache | None = None
        self._has_requests = False
        self._has_failed = False

        scheduler = internals.calling_scheduler()
        self._scheduler: Callable[[], Any] = lambda: None
        if scheduler is not None:
            self._scheduler = weakref.ref(scheduler)
            vars(scheduler)[_ATTRIBUTE] = self
        self.poll()

    @staticmethod
    def of_kv_connector() -> EnginePurges | None:
        """That of the calling scheduler's KV connector, which vLLM constructs before the encoder connector."""
        scheduler = internals.calling_scheduler()
        return None if scheduler is None else vars(scheduler).get(_ATTRIBUTE)

    # --- a reporter's thread ---------------------------------------------------------------------------------------
    @property
    def wait_s(self) -> float:
        """How soon `poll` should be called again."""
        return FENCE_CHECK_S if self._awaited else POLL_S

    def poll(self) -> None:
        """Ask the agent for new purges if that is due, and follow them. Never raises."""
        with self._polling:
            if time.monotonic() >= self._poll_at:
                # Suppressed within `use`: the link's backoff would also hold back reports and lookups.
                ignored = contextlib.suppress(KVMeshError, OSError, msgspec.ValidationError)
                with ignored, self._link.use(has_reply=False) as mesh, ignored:
                    self._follower.poll(mesh, has_cached=self._has_requests)
                self._poll_at = time.monotonic() + POLL_S

            if tombstones := self._follower.undropped:
                self._guarded(lambda: self._take(tombstones))
                self._follower.dropped(tombstones)
            self.followed = self._follower.progress().epoch, self._follower.newest

            self._awaited = [fence for fence in self._awaited if fence.saves]
            if self._follower.unfenced and not self._awaited:
                self._follower.fenced(self._follower.unfenced)

    def _take(self, tombstones: tuple[Tombstone, ...]) -> None:
        selection = Selection(tombstones, self.scopes)
        with self._lock:
            covered = [state for state in list(self._states) if state.usage in selection]
            for state in covered:
                state.close()

            self._for_blocks = _bounded([*self._for_blocks, *tombstones])
            self._for_outputs = _bounded([*self._for_outputs, *tombstones])
            self.count += 1
        self._awaited += covered

    # --- any thread ------------------------------------------------------------------------------------------------
    def progress(self) -> PurgeProgress | None:
        """For `EngineReport.purges`. None if the engine cannot follow, so that purges name it."""
        return None if self._has_failed else self._follower.progress()

    @property
    def position(self) -> tuple[int, int]:
        """The agent's epoch, and the version of its log up to which all purges have closed their fences."""
        progress = self._follower.progress()
        return progress.epoch, progress.dropped

    def state_of(self, request: Any) -> RequestState:
        """The purges after the first call for a request concern it."""
        state: RequestState | None = vars(request).get(_ATTRIBUTE)
        if state is None:
            state = vars(request)[_ATTRIBUTE] = RequestState(Usage.of(request), self)
            with self._lock:
                self._states.add(state)
        return state

    # --- the scheduler's thread ------------------------------------------------------------------------------------
    def add_request(self, request: Any, kv_cache_manager: Any = None) -> None:
        """Call this before vLLM looks a request up. `kv_cache_manager`: None to leave the prefix cache alone."""
        self._has_requests = True
        self._guarded(lambda: self._watch_caches(request, kv_cache_manager))
        self.drop()

    def drop(self) -> None:
        """Apply the queued purges to vLLM's caches. Do not call it while vLLM plans a request's encoder inputs."""
        self._drop_blocks()
        if self._for_outputs or (self._encoder_cache is not None and self._encoder_cache.doomed):
            self._guarded(self._drop_outputs)

    def _watch_caches(self, request: Any, kv_cache_manager: Any) -> None:
        self.state_of(request)
        if self._has_failed:
            return

        if self._prefix_cache is None and kv_cache_manager is not None:
            self._prefix_cache = PrefixCache(kv_cache_manager, self._usage_of, self._drop_blocks, self._fail)
        if self._encoder_cache is None and request.mm_features and (scheduler := self._scheduler()) is not None:
            self._encoder_cache = EncoderCache(scheduler.encoder_cache_manager, self._usage_of, self._fail)

    def _usage_of(self, request: Any) -> Usage | None:
        """None if a purge has covered the request."""
        state = self.state_of(request)
        return None if state.is_closed else state.usage

    def _drop_blocks(self) -> None:
        if not self._for_blocks:
            return

        with self._lock:
            tombstones, self._for_blocks = self._for_blocks, []
        if (cache := self._prefix_cache) is not None:
            self._guarded(lambda: cache.drop(Selection(tombstones, self.scopes)))

    def _drop_outputs(self) -> None:
        with self._lock:
            tombstones, self._for_outputs = self._for_outputs, []
        if self._encoder_cache is not None:
            self._encoder_cache.drop(Selection(tombstones, self.scopes))

    def _guarded(self, step: Callable[[], None]) -> None:
        try:
            step()
        except Exception as error:  # noqa: BLE001 - another release may fail in any way
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if not self._has_failed:
            self._has_failed = True
            log.error("kvmesh cannot apply purges to this engine's own cache: restart it after one", exc_info=error)


def _bounded(tombstones: list[Tombstone]) -> list[Tombstone]:
    """Only an engine that has been idle for thousands of purges loses its whole cache."""
    return tombstones if len(tombstones) <= KEPT_MAX else [EVERYTHING]

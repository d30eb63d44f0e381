"""The scheduler side's state of each request, and the tag and retention hint that a request carries."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvmesh.engines.hints import Hint, hint_in, marks_warm_up
from kvmesh.engines.vllm.messages import CacheId
from kvmesh.engines.vllm.purging.fence import Fence
from kvmesh.engines.vllm.scheduler.lookup.chains import Media
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import FindSpaces, PrefixLookup
from kvmesh.protocol.prompt_tags import PromptTag, split_tag

REQUEST_FIELDS: Final = (
    "request_id", "all_token_ids", "num_tokens", "num_computed_tokens", "num_in_flight_tokens", "num_preemptions",
    "resumable", "prompt_embeds", "cache_salt", "lora_request", "mm_features", "sampling_params", "num_prompt_tokens",
)  # fmt: skip
"""The fields of vLLM's requests that we read. The connector checks that this release has them."""

log = logging.getLogger("vllm.kvmesh")


def take_tag(request: Any) -> PromptTag | None:
    """Extract the tag that a router has embedded in a new request's session id. This restores the client's original
    session id, because vLLM includes it in KV events."""
    if not getattr(request, "session_id", None):
        return None
    request.session_id, tag = split_tag(request.session_id)
    return tag


def hint_of(request: Any) -> Hint | None:
    """The retention hint of one of vLLM's requests. None if it is absent or invalid."""
    return hint_in(getattr(request, "kv_transfer_params", None), "kv_transfer_params", log)


def is_warm_up(request: Any) -> bool:
    """Whether ``kvmesh warm`` has sent this request."""
    return marks_warm_up(getattr(request, "kv_transfer_params", None))


def reads_no_cache(request: Any) -> bool:
    """Whether vLLM discards a connector's hit: for prompt log probabilities and token-level pooling, and from vLLM 0.36
    on also after a failed load."""
    names = ("skip_reading_prefix_cache", "skip_reading_external_kv")  # renamed in vLLM 0.34
    return any(getattr(request, name, False) for name in names)


def hit_tokens_max(request: Any, *, returns_experts: bool) -> int | None:
    """The longest hit that vLLM accepts from a connector now; None for any.

    `returns_experts`: the engine returns routed experts. It then computes the prompt tokens whose experts the client
    wants, and discards a hit that includes any of them (``cap_external_hit``).
    """
    if reads_no_cache(request):
        return 0
    if not returns_experts or request.num_tokens > request.num_prompt_tokens:  # the client has the prompt's experts
        return None

    start: int = request.sampling_params.routed_experts_prompt_start
    return start if start < request.num_tokens - 1 else None


@dataclass(eq=False)
class RequestTracker:
    """The connector's state for one unfinished vLLM request."""

    request: Any
    """vLLM's own object, which changes with each step."""
    media: Media
    spaces: FindSpaces
    lookup: PrefixLookup | None = None
    """The current lookup. Set to None after an error or a possible weight change, which stops further saves."""
    newer: PrefixLookup | None = None
    """A repeated lookup that has not replaced `lookup` yet (`refresher`)."""
    tag: PromptTag | None = None
    """The router's tag for this prompt. Cleared once the prompt's chunk keys have been reported under it."""
    fence: Fence = field(default_factory=Fence)
    """Once a purge has closed it, nothing more of the request is saved, labelled or reported."""
    arrived_at: float = 0.0
    considered_at: float = 0.0
    """When vLLM last called `get_num_new_matched_tokens` for the request."""
    preemptions_at_lookup: int = 0
    """How often the request had been preempted at the last lookup."""
    # Loading:
    hit_tokens_max: int | None = None
    """`hit_tokens_max` at the request's arrival. Later tokens are no misses; those after a failed load are."""
    bypass: bool = False
    """If true, no further loads are attempted for this request."""
    retried: bool = False
    """Whether a partial load has already been retried, with only the chunks that had arrived."""
    idle_offers: int = 0
    """Consecutive offers of a load that vLLM did not accept while the engine was idle."""
    offered_from: int = 0
    """How many tokens vLLM had cached when a load was last offered to it; the load would start there."""
    loaded_from: int | None = None
    """The token at which the load began; None if there was no load, or if vLLM has discarded it."""
    load_s: float = 0.0
    """How long the request's slowest load took in the workers."""
    load_reason: str = ""
    """Why the last load was partial, or why there was none."""
    announced_chunks: int = 0
    """How many leading chunks have been passed to `BlockEvents`, to be announced once the agent holds them."""
    # Saving:
    is_kept: bool = False
    """Whether to save chunks locally even if peers have them, because a `keep_s` hint or a decode engine relies on this
    node's copies."""
    hands_over: bool = False
    """Another engine will decode the request (`handover`)."""
    preemptions_at_start: int = -1
    """The request's preemption count when it last began to run; -1 before its first step."""
    cached_tokens: int = 0
    """How many tokens were cached or loaded when the request last began to run."""
    keys: dict[CacheId, list[bytes]] = field(default_factory=dict)
    """The request's chunk keys in each worker's cache, computed on demand."""
    label: str = ""
    """The label of the request's retention hint."""
    is_saved: bool | None = None
    """Whether any of the request's chunks are saved (`lost_history`); None until that is decided."""
    saved_chunks: int = 0
    """How many leading chunks need no further save."""
    has_saved_hit_end: bool = False
    """Whether the short tail chunks at the end of the cache hit have been handled: saved, or found unnecessary."""
    has_passed_prompt: bool = False
    """Whether prefill has finished, and the short tail chunks at the prompt's end have been saved if necessary."""
    tail_keys: dict[CacheId, list[Sequence[bytes]]] = field(default_factory=dict)
    """The chains of the request's saved tails, in each worker's cache."""
    pending_saves: list[Any] = field(default_factory=list)
    """The `ActiveSave`s that wait for the output of their step."""
    end_saves: list[Any] = field(default_factory=list)
    """Tentative `ActiveSave`s of the latest sliding window or recurrent state during decode. They start only if the
    response ends there."""
    junctions: set[int] = field(default_factory=set)
    """The chunk positions where the prompt branches off a cached prefix; a window or state is saved at each. See
    `checkpoints`."""
    vllm_junction_tokens: int = 0
    """The token position where the prompt branches off a prefix in vLLM's own cache; 0 if there is none."""

    @property
    def awaits_handover(self) -> bool:
        """Whether the request waits for another engine to prefill its prompt."""
        return self.lookup is not None and self.lookup.wait is not None and not self.lookup.done.is_set()

    def adopt_newer(self) -> None:
        """Replace `lookup` with the refreshed lookup `newer`, if that has finished."""
        if self.newer is not None and self.newer.done.is_set():
            self.lookup = self.newer
            self.newer = None

"""What the scheduler side knows of a request."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from kvmesh.engines.vllm.chains import Media
from kvmesh.engines.vllm.lookups import FindSpaces, PrefixLookup
from kvmesh.engines.vllm.messages import CacheId

REQUEST_FIELDS: Final = (
    "request_id", "all_token_ids", "num_tokens", "num_computed_tokens", "num_in_flight_tokens", "num_preemptions",
    "resumable", "prompt_embeds", "cache_salt", "lora_request", "mm_features", "sampling_params",
)  # fmt: skip
"""The fields of vLLM's requests that we read. The connector checks that this release has them."""


@dataclass(eq=False)
class RequestTracker:
    """A request that vLLM has and has not finished."""

    request: Any
    """vLLM's own object, which changes with each step."""
    media: Media
    spaces: FindSpaces
    lookup: PrefixLookup | None = None
    """The last one. None after an error, and after the weights may have changed: nothing more is saved."""
    newer: PrefixLookup | None = None
    """A repetition of it that has not taken its place yet (`refresher`)."""
    considered_at: float = 0.0
    """When vLLM last asked what can be loaded."""
    preemptions_at_lookup: int = 0
    """How often the request had been preempted at the last lookup."""
    # Loading:
    bypass: bool = False
    """Nothing more is loaded."""
    retried: bool = False
    """The chunks that did arrive in a partial load were offered once more."""
    idle_offers: int = 0
    """Offers in a row while the engine was idle."""
    offered_from: int = 0
    """The tokens that vLLM had itself at the last offer."""
    loaded_from: int | None = None
    """The same for its load; None if there was none, or if vLLM has discarded it."""
    load_s: float = 0.0
    """How long the workers took for its loads."""
    load_reason: str = ""
    """Why its last load was partial, or why there was none."""
    announced_chunks: int = 0
    """How many chunks, from the front, are candidates for cache events."""
    # Saving:
    is_kept: bool = False
    """It has a `keep_s` or a decode engine, which count on this node's copies. So it saves also what peers have."""
    hands_over: bool = False
    """Another engine will decode it (`handover`)."""
    preemptions_at_start: int = -1
    """How often the request had been preempted when it last began to run: for the first time, or again after a
    preemption."""
    cached_tokens: int = 0
    """The tokens that it had at that moment without computing them."""
    keys: dict[CacheId, list[bytes]] = field(default_factory=dict)
    """The keys of its chunks in each worker's cache, as far as they were needed."""
    label: str = ""
    """Of its hint."""
    saved_chunks: int = 0
    """How many chunks, from the front, need no save any more."""
    has_saved_hit_end: bool = False
    """The tail where its cache hit ended needs no save any more."""
    has_passed_prompt: bool = False
    """The tail at the end of its prompt needs no save any more."""
    tail_keys: list[list[bytes]] = field(default_factory=list)
    """The chains of the tails that it has saved."""
    pending_saves: list[int] = field(default_factory=list)
    """Saves, by `job_id`, that wait for the output of their step."""

    @property
    def awaits_handover(self) -> bool:
        """Whether another engine is computing its prompt."""
        return self.lookup is not None and self.lookup.wait is not None and not self.lookup.done.is_set()

    def adopt_newer(self) -> None:
        """Use the repeated lookup, if it is done."""
        if self.newer is not None and self.newer.done.is_set():
            self.lookup, self.newer = self.newer, None

"""An engine's report of its load and health, for routers.

Its agent passes the report on as the JSON that it got. So a new field needs only the engine that fills it and the
router code that reads it, and works through older agents. Every field has a default that means "unknown".
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

REPORT_BYTES_MAX: Final = 4096
WELL_MEASURED_TOKENS: Final = 2048
"""A prefill throughput from fewer tokens is mostly the fixed cost of a step."""
RATE_FRESH_S: Final = 30.0
"""A prefill throughput counts in full for this long, and not at all after twice as long."""

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]


class EngineReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """One engine, or one data-parallel rank."""

    queue_tokens: Count = 0
    """Tokens left to prefill. Cached tokens of waiting requests do not count."""
    open_requests: Count = 0
    """Requests that wait, prefill or decode."""
    slots: Count = 0
    """Requests that can run at once."""
    blocks: Count = 0
    """The size of the engine's KV cache, in blocks."""
    free_blocks: Count = 0
    """Blocks that no open request uses."""
    block_tokens: Count = 0
    """Prompt tokens for each block; 0 if a prompt's blocks do not follow from its length, as in hybrid models."""
    oldest_wait_s: Seconds = 0.0
    """How long the oldest request has waited that has not begun to run."""
    since_step_s: Seconds | None = None
    """The time since its last step while it has work; 0 while it is idle."""
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None
    measured_tokens: Count | None = None
    """The tokens of all prefills that were timed."""
    measured_age_s: Seconds = 0.0
    """The time since the last timed prefill."""
    is_leaving: bool = False
    """The engine finishes its open requests, and refuses new ones."""
    rank: Annotated[int, msgspec.Meta(ge=0, lt=4096)] = 0
    """The value of ``X-data-parallel-rank`` that selects it among the ranks behind its URL."""
    tag_header: str = ""
    """The request header from which it takes a router's tag (`prompt_tags`). Empty: it must get no tag."""
    prefill_slowdown: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    """See `PrefillCost.slowdown`."""
    measured_position: Count = 0
    """The position in a prompt at which `prefill_tokens_per_s` holds."""
    queue_position: Count = 0
    """The mean position of `queue_tokens` in their prompts."""
    handover_wait_s_max: Seconds = 0.0
    """The largest `Handover.wait_s` that it accepts."""
    step_tokens: Count = 0
    """The most tokens that a step computes."""
    prefill_slice_tokens: Count = 0
    """The most tokens of a step that one prompt gets while other requests are open; 0: all."""

    @property
    def rate_weight(self) -> float:
        """How far `prefill_tokens_per_s` can be trusted, from 0 to 1."""
        if self.measured_tokens is None:
            return 1.0
        freshness = min(max(2 - self.measured_age_s / RATE_FRESH_S, 0.0), 1.0)
        return min(self.measured_tokens / WELL_MEASURED_TOKENS, 1.0) * freshness


def read_report(text: bytes | msgspec.Raw) -> EngineReport | None:
    """The report in `text`; None if it is not valid."""
    try:
        return msgspec.json.decode(text, type=EngineReport)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None

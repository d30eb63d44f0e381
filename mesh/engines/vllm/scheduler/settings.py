"""The settings of the scheduler side, as plain values."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerSettings:
    """What the scheduler side needs of the engine's configuration."""

    chunk_tokens: int
    num_blocks: int
    tail_tokens: int = 0
    """The length of a tail's short chunks (`chains`)."""
    tails: bool = True
    """If false, only handovers have a tail."""
    step_tokens: int = 0
    """The most tokens that a step computes."""
    checkpoint_tokens: int | None = None
    """The interval between checkpoints (`checkpoints`); by default it follows from their size."""
    has_one_group: bool = True
    """vLLM has no other KV cache group, not even one that is not shared."""
    lookahead_tokens: int = 0
    loads: bool = True
    saves: bool = True
    handovers: bool = True
    pauses: bool = True
    """See `LookupWait.pause`."""
    deadline_s: float | None = None

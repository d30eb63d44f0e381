"""Breaks a request's TTFT down, from the times that its engine has recorded (`engine.timelines`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

Timeline = Mapping[str, float]
"""The monotonic time of each event of one request."""

PARTS: Final = ("router", "tokenize", "lookup", "step", "load", "prefill", "response")
"""| part | from | to |
|---|---|---|
| router | the client sends the request | the engine's API server has parsed it, with or without a router |
| tokenize | that | the engine core has the request |
| lookup | the scheduler first asks the connector | the connector responds |
| load | blocks are allocated for a load | the scheduler learns that it has ended |
| prefill | the GPU starts the request's first step | its last step ends; they also compute other requests |
| response | that | the client has the first token, which vLLM has detokenized |
| step | all else: the request waits for a step, or for KV blocks | |
"""


def ttft_parts(timeline: Timeline, sent_at: float, first_token_at: float) -> dict[str, float]:
    """The seconds of each of `PARTS`. They add up to the TTFT."""

    def between(first: str, last: str) -> float:
        return timeline[last] - timeline[first] if first in timeline and last in timeline else 0.0

    parts = {
        "router": timeline["arrived"] - sent_at,
        "tokenize": between("arrived", "tokenized"),
        "lookup": between("asked", "looked_up"),
        "load": between("loading", "loaded"),
        "prefill": between("prefilling", "prefilled"),
        "response": first_token_at - timeline["prefilled"],
    }
    parts["step"] = first_token_at - sent_at - sum(parts.values())
    return {name: round(parts[name], 5) for name in PARTS}

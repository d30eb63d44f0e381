"""Splits a request's TTFT into stages, from the timestamps that its engine has recorded (`engine.timelines`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

type Timeline = Mapping[str, float]
"""The monotonic time at which one request reached each stage in its engine, such as "arrived" or "prefilled"."""

PARTS: Final = ("router", "tokenize", "lookup", "step", "load", "prefill", "response")
"""The stages into which a request's TTFT is split.

| stage | from | to |
|---|---|---|
| router | the client sends the request | the engine's API server has parsed it, with or without a router |
| tokenize | the API server has parsed the request | the engine core has the request |
| lookup | the scheduler first asks the connector | the connector responds |
| load | blocks are allocated for a load | the scheduler learns that the load has ended |
| prefill | the GPU starts the request's first step | its last prefill step ends; steps also compute other requests |
| response | the last prefill step ends | the client has the first token, which vLLM has detokenized |
| step | the remaining time: the request waits for an engine step, or for KV blocks | |
"""


def ttft_parts(timeline: Timeline, sent_at: float, first_token_at: float) -> dict[str, float]:
    """The seconds that a request spent in each stage of `PARTS`. They add up to its TTFT."""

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

"""The response to the *locate* query."""

from typing import NotRequired, TypedDict


class PrefixHolder(TypedDict):
    """A node that holds the first `run_chunks` chunks of a prompt."""

    node: str
    run_chunks: int
    tier: str
    fast_chunks: NotRequired[int]
    """How many of them are in memory, if the rest are on disk."""
    shared_chunks: NotRequired[int]
    """How many of them peers can read, if the rest are only in an engine's GPU."""


class LocateResponse(TypedDict):
    """The nodes that hold a prefix of a prompt, best first."""

    chunks: int
    holders: list[PrefixHolder]

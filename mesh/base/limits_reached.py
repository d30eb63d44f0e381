"""Counts and logs the limits that this process has reached, so that none silently costs cache hits.

docs/sizing.md has the same names, each with its symptom and remedy. Any thread may call this.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final, Literal

Limit = Literal["clients", "fetches", "prompt_chunks", "announced_chunks", "resaves"]

_MESSAGES: Final[dict[Limit, str]] = {
    "clients": "this agent serves %d connections, and refuses more: run fewer clients, or a second agent on this host",
    "fetches": "this agent runs %d fetches at once, and further chunks count as missing: run a second agent here",
    "prompt_chunks": "kvmesh shares only the first %d chunks of a prompt: use a larger chunk or page size",
    "announced_chunks": "KV events announce only the last %d chunks, so other routers miss hits: use kvmesh router",
    "resaves": (
        "kvmesh has lost conversations that this engine still caches, and saves them again only up to %d %% of the "
        "computed tokens: give the agent more --memory than the engines of its host cache"
    ),
}

counts: Final[Counter[str]] = Counter()
"""How often each limit was reached."""


def reached(limit: Limit, bound: int, log: logging.Logger) -> None:
    """Record that work was truncated or rejected at `limit`, whose value is `bound`. Logs only the first occurrence."""
    counts[limit] += 1
    if counts[limit] == 1:
        log.warning(f"{_MESSAGES[limit]} (limit %s; logged once)", bound, limit)

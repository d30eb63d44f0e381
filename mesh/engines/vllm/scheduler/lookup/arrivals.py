"""The lookups of requests that have reached the engine, and that its scheduler has yet to see.

vLLM's input thread receives a request during a step, and the scheduler takes it after that step. A lookup that starts
only then often outlasts the scheduler's wait (`LookupWait`), which costs its request another step. So it starts on
arrival. The input thread adds lookups, and the scheduler's thread takes them.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import FindSpaces, PrefixLookup

ARRIVALS_MAX: Final = 256
"""The most lookups to keep. The oldest are dropped first, since vLLM may have rejected their requests. If such a
request does reach the scheduler, it gets a new lookup."""


class Arrivals:
    """The lookups that started on arrival, by request."""

    def __init__(self) -> None:
        self._lookups: BoundedDict[str, tuple[Any, PrefixLookup]] = BoundedDict(ARRIVALS_MAX)
        self._lock = threading.Lock()

    def add(self, request: Any, lookup: PrefixLookup) -> None:
        """Keep the lookup of a request that has arrived."""
        with self._lock:
            self._lookups.put(request.request_id, (request, lookup))

    def take(self, request: Any, spaces: FindSpaces) -> PrefixLookup | None:
        """Remove and return the request's lookup. None if there is none, or if it was made for other namespaces than
        `spaces`, as after a weight update."""
        with self._lock:
            arrived, lookup = self._lookups.pop(request.request_id, (None, None))
        if lookup is not None and arrived is request and lookup.spaces == spaces:
            return lookup
        return None

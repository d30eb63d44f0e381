"""The flush by which an idle engine drops purged pages.

SGLang's radix tree cannot evict a given page from the host pool, and its ranks deadlock unless they change their trees
in the same step. So the first rank adds a request to those that it broadcasts, and SGLang handles it like an operator's
``/flush_cache``: on all ranks that share the queue, and only if they are idle. Runs in the scheduler's thread.
"""

from __future__ import annotations

from typing import Any, Final

FLUSH_REQUEST: Final = "FlushCacheReqInput"
_ID: Final = "kvmesh-purge"


def own_request() -> Any:
    """A request for a flush, which has no caller to respond to."""
    from sglang.srt.managers.io_struct import FlushCacheReqInput

    return FlushCacheReqInput(rid=_ID)


def is_own(request: Any) -> bool:
    """Whether a request to the scheduler is an `own_request`."""
    return type(request).__name__ == FLUSH_REQUEST and request.rid == _ID

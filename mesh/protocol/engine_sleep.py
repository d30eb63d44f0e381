"""How engines report over HTTP that they are asleep or paused. No I/O."""

from __future__ import annotations

from typing import Final

SLEEP_PATHS: Final = ("/is_sleeping", "/is_paused", "/ready")
"""vLLM has the first two, and SGLang the last."""


def says_asleep(path: str, status: int, answer: bytes) -> bool | None:
    """Whether the response from one of `SLEEP_PATHS` means asleep. None: the engine does not have the path."""
    if path == "/ready":
        if status not in (200, 503) or answer:
            return None
        return status == 503

    if status != 200 or path[1:].encode() not in answer:
        return None
    return b"true" in answer

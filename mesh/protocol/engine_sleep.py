"""How engines say over HTTP that they sleep or are paused. No I/O."""

from __future__ import annotations

from typing import Final

SLEEP_PATHS: Final = ("/is_sleeping", "/is_paused", "/ready")
"""vLLM has the first two, and SGLang the last."""


def says_asleep(path: str, status: int, answer: bytes) -> bool | None:
    """What the answer from one of `SLEEP_PATHS` means. None: the engine does not have the path."""
    if path == "/ready":
        return status == 503 if status in (200, 503) and not answer else None
    return b"true" in answer if status == 200 and path[1:].encode() in answer else None

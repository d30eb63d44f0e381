"""Gets the tokens of a conversation's next turn from those of its end, so that no engine tokenizes the history again.

The end overlaps the known prefix. Both token lists are joined where they have the same run of tokens. Only routing
depends on the result. No I/O.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Final

import msgspec

from kvmesh.routing.body import Body

OVERLAP_BYTES: Final = 768
ANCHOR_TOKENS: Final = 24
ANCHORS_MAX: Final = 16
_THINKING: Final = (b"think>", b'"reasoning":"', b'"reasoning_content":"', b"[THINK]")


def has_thinking(text: bytes) -> bool:
    """Whether a conversation, as JSON, has a model's reasoning."""
    return any(mark in text for mark in _THINKING)


def may_be_rewritten(text: bytes, new_bytes: int) -> bool:
    """Many templates drop earlier thinking when the user speaks again."""
    return b'"role":"user"' in text[-new_bytes:] and has_thinking(text)


def end_of(question: Body, text: bytes, new_bytes: int) -> Body | None:
    """The request to ``/tokenize`` for the last `new_bytes` of `text`, which is `question` as JSON. None if only the
    whole will do."""
    left = new_bytes + OVERLAP_BYTES
    if isinstance(question.prompt, str):
        return msgspec.structs.replace(question, prompt=question.prompt[-left:])
    if may_be_rewritten(text, new_bytes):
        return None
    messages = question.messages or []
    for first in range(len(messages) - 1, 0, -1):
        left -= len(msgspec.json.encode(messages[first]))
        if left <= 0 and (role := messages[first].get("role")) in ("user", "assistant"):
            opening = [{"role": "user", "content": "."}] * (role != "user")  # templates insist on one
            return msgspec.structs.replace(question, messages=opening + messages[first:], tools=None)
    return None


def joined(known: Sequence[int], end: Sequence[int]) -> list[int] | None:
    """`known`, continued by `end`. None unless they overlap in exactly one way."""
    text, width = array("q", end).tobytes(), array("q").itemsize
    for start in range(len(known) - ANCHOR_TOKENS, -1, -ANCHOR_TOKENS)[:ANCHORS_MAX]:
        at = text.find(anchor := array("q", known[start : start + ANCHOR_TOKENS]).tobytes())
        if at >= 0 and not at % width and at == text.rfind(anchor):
            return [*known[:start], *end[at // width :]]
    return None

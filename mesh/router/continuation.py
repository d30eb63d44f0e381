"""Gets the tokens of a conversation's next turn from those of its end, so that no engine tokenizes the history again.

The end overlaps the known prefix. Both token lists are joined where they have the same run of tokens. Only routing
depends on the result. No I/O.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from typing import Final

import msgspec

from kvmesh.routing.body import Body

OVERLAP_BYTES: Final = 768
ANCHOR_TOKENS: Final = 24
ANCHORS_MAX: Final = 16
_THINKING: Final = re.compile(rb'think>|"reasoning(?:_content)?":"|\[THINK]')


def end_of(question: Body, text: bytes, new_bytes: int) -> Body | None:
    """The request to ``/tokenize`` for the last `new_bytes` of `text`, which is `question` as JSON. None if only the
    whole will do: many templates drop earlier thinking when the user speaks again."""
    left = new_bytes + OVERLAP_BYTES
    if isinstance(question.prompt, str):
        return msgspec.structs.replace(question, prompt=question.prompt[-left:])
    if b'"role":"user"' in text[-new_bytes:] and _THINKING.search(text):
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

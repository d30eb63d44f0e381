"""Takes requests in order, and finds those that continue a conversation but have changed its prefix.

A false alarm is worse than a missed break. So a request *continues* an earlier one only if they share a long message,
and it has that one's last message with an answer behind it. A regenerated answer, an edited question, a parallel branch
and another request with the same few-shot examples all lack that.

Only keyed hashes and lengths are kept, within `MEMORY_BYTES_MAX`. No I/O, no clock.
"""

from __future__ import annotations

import secrets
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest as keyed_hash

from kvmesh.breaks.parts import Parts
from kvmesh.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.routing.body import CHARS_OF_TOKEN

ADVICE: Final = {
    "model_changed": "Keep a conversation on one model or LoRA adapter.",
    "settings_changed": "Keep reasoning_effort and chat_template_kwargs constant in a conversation.",
    "system_changed": "Move clocks, ids and memories from the system prompt to the newest message.",
    "tools_changed": "Send all tools from the first turn on, and select with tool_choice.",
    "tools_reordered": "Sort the tools and their schemas' keys. `kvmesh router --sort-tools` sorts the tools.",
    "messages_changed": "Only append: send earlier messages again exactly as they were sent.",
    "history_truncated": "Drop old turns seldom and many at once, not one in each turn.",
    "template_changed": "The chat template rewrites earlier turns, as by dropping thinking: use one that keeps them.",
}
"""By cause."""
MEMORY_BYTES_MAX = 32 << 20
LONG_BYTES: Final = 200
"""Unrelated conversations share shorter messages, such as "go on"."""
ANCHORS_MAX: Final = 4
"""A request is found by so many of its last long messages."""
BLOCK_BYTES: Final = 512
BLOCK_TOKENS: Final = 128


class Break(NamedTuple):
    """Requests count from 1."""

    request: int
    cause: str
    part: str
    """"model", "settings", "system", "tool N", "message N" (from 1, after the system prompt) or "template"."""
    previous: int
    lost_tokens: int
    """Of the previous request, that could have been reused. Estimated from bytes, except for the template."""


class _Hashed(NamedTuple):
    hashes: array[int]
    sizes: array[int]


class _Tokens(NamedTuple):
    request: int
    length: int
    blocks: array[int]


@dataclass(eq=False, slots=True)
class Fingerprint:
    """What is kept of one request."""

    number: int
    model: int
    settings: int
    sorted_tools: int
    system: _Hashed
    tools: _Hashed
    messages: _Hashed
    last_ends: array[int]
    """Of its last message: the hashes of its first and last 4, 8, 16… bytes."""
    keys: Sequence[int] = ()
    tokens: _Tokens | None = None
    """Its own, or until they are known those of an earlier turn to which it has only appended."""
    size_bytes: int = 0
    """0 once it is forgotten."""


class BreakDetector:
    """The recent requests. Only those of one `scope` are compared."""

    def __init__(self) -> None:
        self.requests = self.continued = self.size_bytes = 0
        self._secret = secrets.randbits(64)
        self._recent: deque[Fingerprint] = deque()
        self._by_key: dict[int, Fingerprint] = {}

    def add(self, scope: bytes, parts: Parts) -> tuple[Fingerprint, Break | None]:
        """Take the next request."""
        self.requests, seed = self.requests + 1, keyed_hash(scope, self._secret)
        blocks = [parts.system[start : start + BLOCK_BYTES] for start in range(0, len(parts.system), BLOCK_BYTES)]
        model, settings, tool_set = _hashed((parts.model, parts.settings, parts.sorted_tools), seed).hashes
        system, tools, messages = (_hashed(texts, seed) for texts in (blocks, parts.tools, parts.messages))
        last_ends = _ends(b"".join(parts.messages[-1:]), seed)
        new = Fingerprint(self.requests, model, settings, tool_set, system, tools, messages, last_ends)
        head = hash((model, settings, *system.hashes, *tools.hashes))
        prefixes = [*accumulate(messages.hashes, lambda *pair: hash(pair), initial=head)][1:]
        found = self._compare(new, prefixes, parts, seed)
        anchors = [one for one, size in zip(*messages, strict=True) if size >= LONG_BYTES]
        new.keys = array("Q", [*anchors[-ANCHORS_MAX:], *map(abs, prefixes[-1:])])
        self._by_key.update(dict.fromkeys(new.keys, new))
        self._recent.append(new)
        items = len(blocks) + len(parts.tools) + len(parts.messages) + (len(new.tokens.blocks) if new.tokens else 0)
        self._grow(new, 2048 + 12 * items)
        return new, found

    def tokenized(self, request: Fingerprint, tokens: Sequence[int]) -> Break | None:
        """Take a request's tokens. If it has only appended, they must begin with those of the turn before."""
        if not request.size_bytes:
            return None
        data, before = memoryview(tokens if isinstance(tokens, array) else array("I", tokens)), request.tokens
        ends = range(BLOCK_TOKENS, len(data) + 1, BLOCK_TOKENS)
        blocks = array("Q", [keyed_hash(data[end - BLOCK_TOKENS : end], self._secret) for end in ends])
        request.tokens = _Tokens(request.number, len(data), blocks)
        self._grow(request, 8 * len(blocks))
        if before is None:
            return None
        lost = before.length - BLOCK_TOKENS * _common(before.blocks, blocks)
        is_break = lost > CHUNK_TOKENS_DEFAULT + BLOCK_TOKENS
        return Break(request.number, "template_changed", "template", before.request, lost) if is_break else None

    def _compare(self, new: Fingerprint, prefixes: list[int], parts: Parts, seed: int) -> Break | None:
        hashes = new.messages.hashes
        for index in reversed(range(len(hashes))) if "assistant" in parts.roles else ():
            if (old := self._by_key.get(abs(prefixes[index]))) is not None:
                self.continued, new.tokens = self.continued + 1, old.tokens
                return None
            if (old := self._by_key.get(hashes[index])) is not None and hashes[index] in old.messages.hashes:
                last = index + old.messages.hashes[::-1].index(hashes[index])  # where its last message should be
                if parts.roles[last + 1 : last + 2] != ["assistant"]:
                    if index + 1 < len(hashes):
                        return None
                    continue  # its newest message may just repeat another conversation's
                is_shortened = new.messages.sizes[last] + LONG_BYTES <= old.messages.sizes[-1] and any(
                    end in old.last_ends for end in _ends(parts.messages[last], seed)[-2:]
                )  # as when retrieved text is sent only once
                if not (hashes[last] == old.messages.hashes[-1] or is_shortened):
                    return None
                if last + len(old.messages.hashes) > 1 and len({*hashes} & {*old.messages.hashes}) + is_shortened < 2:
                    return None  # two conversations with one document
                self.continued += 1
                return _break(old, new, last)
        return None

    def _grow(self, request: Fingerprint, size_bytes: int) -> None:
        request.size_bytes += size_bytes
        self.size_bytes += size_bytes
        while self.size_bytes > MEMORY_BYTES_MAX:
            oldest = self._recent.popleft()
            self.size_bytes, oldest.size_bytes = self.size_bytes - oldest.size_bytes, 0
            for key in oldest.keys:
                if self._by_key.get(key) is oldest:
                    del self._by_key[key]


def _break(old: Fingerprint, new: Fingerprint, last: int) -> Break | None:
    """`last`: the index in `new` of the last message of `old`."""
    before, now = old.messages.hashes, new.messages.hashes[: last + 1]
    lost_bytes, head_bytes = sum(new.messages.sizes[: last + 1]), sum(old.system.sizes) + sum(old.tools.sizes)
    if (old.model, old.settings) != (new.model, new.settings):
        part = "model" if old.model != new.model else "settings"
        cause, lost_bytes = f"{part}_changed", lost_bytes + head_bytes
    elif old.system != new.system:
        cause, part = "system_changed", "system"
        lost_bytes += sum(old.system.sizes[_common(old.system.hashes, new.system.hashes) :])
    elif old.tools != new.tools:
        same = _common(old.tools.hashes, new.tools.hashes)
        cause, part = "tools_reordered" if old.sorted_tools == new.sorted_tools else "tools_changed", f"tool {same + 1}"
        lost_bytes += sum(old.tools.sizes[same:])
    elif (same := _common(before, now)) < len(before):
        is_cut = len(now) < len(before) and now[same:] == before[same + len(before) - len(now) :]
        cause, part = "history_truncated" if is_cut else "messages_changed", f"message {same + 1}"
        lost_bytes -= sum(new.messages.sizes[:same])
    else:
        return None
    per_byte = 1 / CHARS_OF_TOKEN
    if old.tokens is not None and old.tokens.request == old.number:
        per_byte = old.tokens.length / (head_bytes + sum(old.messages.sizes))
    return Break(new.number, cause, part, old.number, max(round(lost_bytes * per_byte), 1))


def _hashed(texts: Sequence[bytes], seed: int) -> _Hashed:
    return _Hashed(array("Q", [keyed_hash(text, seed) for text in texts]), array("I", map(len, texts)))


def _ends(text: bytes, seed: int) -> array[int]:
    sizes = (1 << power for power in range(2, len(text).bit_length()))
    return array("Q", [keyed_hash(end, seed) for size in sizes for end in (text[:size], text[-size:])])


def _common(first: array[int], second: array[int]) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (one, other) in pairs if one != other), min(len(first), len(second)))

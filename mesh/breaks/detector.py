"""Takes requests in order, and finds those that continue a conversation but have changed its prefix.

A false alarm is worse than a missed break. So a request *continues* an earlier one only if they share a long message,
and it has that one's last message with an answer after it. A regenerated answer, an edited question, a parallel branch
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
from kvmesh.prompts.content import CHARS_PER_TOKEN, SYSTEM_ROLES

ADVICE: Final = {
    "model_changed": "Keep a conversation on one model or LoRA adapter.",
    "settings_changed": "Keep reasoning_effort and chat_template_kwargs constant in a conversation.",
    "system_changed": "Move clocks, ids and memories from the system prompt to the newest message.",
    "tools_changed": "Send all tools from the first turn on, and select with tool_choice.",
    "tools_reordered": "Sort the tools and their schemas' keys. `kvmesh router --sort-tools` sorts the tools.",
    "messages_changed": "Only append: send earlier messages again exactly as they were sent.",
    "history_truncated": "Drop old turns seldom and many at once, not one in each turn.",
    "history_compacted": "The client summarizes its history, which is needed when the context is full. Give it the "
    "model's real context length, so that it does so seldom.",
    "system_appended": "vLLM moves a later system or developer message to the front if the chat template takes only "
    "one. Send it as a user's message, or pass a --chat-template that takes it in place.",
    "template_changed": "The chat template rewrites earlier turns, as by dropping thinking. Keep them with its option, "
    """such as --default-chat-template-kwargs '{"preserve_thinking": true}', or use another template.""",
}
"""The remedy for each cause."""
MEMORY_BYTES_MAX = 32 << 20
LONG_BYTES: Final = 200
"""Unrelated conversations share shorter messages, such as "go on"."""
ANCHORS_MAX: Final = 4
"""A request is found by this many of its last long messages."""
BLOCK_BYTES: Final = 512
COMPACTED_SHARE_MAX: Final = 0.5
"""A history is compacted if fewer, other messages have replaced it, and are at most this share of its size."""


class Break(NamedTuple):
    """A request that has changed the prefix of a `previous` one. Requests are numbered from 1."""

    request: int
    cause: str
    part: str
    """"model", "settings", "system", "tool N" or "message N" (from 1, after the system prompt)."""
    previous: int
    lost_tokens: int
    """The previous request's tokens that could have been reused. This is a lower bound, estimated from bytes: a
    template may put the tools before or after the system prompt, so neither counts when the other has changed."""


class _Hashed(NamedTuple):
    hashes: array[int]
    sizes: array[int]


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
    """The hashes of the first and the last 4, 8, 16… bytes of its last message."""
    keys: Sequence[int] = ()
    tag: bytes = b""
    """The caller's name for the request."""
    previous_tag: bytes = b""
    """The tag of the earlier request whose prefix it has changed."""
    size_bytes: int = 0


class BreakDetector:
    """Compares each request with the recent ones of the same `scope`."""

    def __init__(self) -> None:
        self.requests = self.continued = self.size_bytes = 0
        self._secret = secrets.randbits(64)
        self._recent: deque[Fingerprint] = deque()
        self._by_key: dict[int, Fingerprint] = {}

    def add(self, scope: bytes, parts: Parts, tag: bytes = b"") -> tuple[Fingerprint, Break | None]:
        """Add the next request. Returns its fingerprint, and its break if it has one."""
        self.requests += 1
        seed = keyed_hash(scope, self._secret)
        new = _fingerprint(self.requests, parts, seed, tag)

        head = hash((new.model, new.settings, *new.system.hashes, *new.tools.hashes))
        prefixes = [*accumulate(new.messages.hashes, lambda *pair: hash(pair), initial=head)][1:]
        prefix_break = self._compare(new, prefixes, parts, seed)

        anchors = [message_hash for message_hash, size in zip(*new.messages, strict=True) if size >= LONG_BYTES]
        new.keys = array("Q", [*anchors[-ANCHORS_MAX:], *map(abs, prefixes[-1:])])
        self._by_key.update(dict.fromkeys(new.keys, new))
        self._remember(new, 2048 + 12 * (len(new.system.hashes) + len(parts.tools) + len(parts.messages)))
        return new, prefix_break

    def _compare(self, new: Fingerprint, prefixes: list[int], parts: Parts, seed: int) -> Break | None:
        """Search from the newest message backwards for the request that `new` continues, and compare the two."""
        if "assistant" not in parts.roles:
            return None

        hashes = new.messages.hashes
        for index in reversed(range(len(hashes))):
            old = self._by_key.get(abs(prefixes[index]))
            if old is not None:
                self.continued += 1
                return _appended_system(old, new, parts.roles)

            old = self._by_key.get(hashes[index])
            if old is None or hashes[index] not in old.messages.hashes:
                continue

            last = index + old.messages.hashes[::-1].index(hashes[index])  # where its last message should be
            if parts.roles[last + 1 : last + 2] != ["assistant"]:
                if index + 1 < len(hashes):
                    return None
                continue  # the newest message may just repeat another conversation's
            if not _continues(old, new, last, parts.messages[last], seed):
                return None

            self.continued += 1
            new.previous_tag = old.tag
            return _break(old, new, last)
        return None

    def _remember(self, request: Fingerprint, size_bytes: int) -> None:
        request.size_bytes = size_bytes
        self._recent.append(request)
        self.size_bytes += size_bytes

        while self.size_bytes > MEMORY_BYTES_MAX:
            oldest = self._recent.popleft()
            self.size_bytes -= oldest.size_bytes
            for key in oldest.keys:
                if self._by_key.get(key) is oldest:
                    del self._by_key[key]


def _fingerprint(number: int, parts: Parts, seed: int, tag: bytes) -> Fingerprint:
    blocks = [parts.system[start : start + BLOCK_BYTES] for start in range(0, len(parts.system), BLOCK_BYTES)]
    return Fingerprint(
        number,
        model=keyed_hash(parts.model, seed),
        settings=keyed_hash(parts.settings, seed),
        sorted_tools=keyed_hash(parts.sorted_tools, seed),
        system=_hashed(blocks, seed),
        tools=_hashed(parts.tools, seed),
        messages=_hashed(parts.messages, seed),
        last_ends=_ends(b"".join(parts.messages[-1:]), seed),
        tag=tag,
    )


def _continues(old: Fingerprint, new: Fingerprint, last: int, text: bytes, seed: int) -> bool:
    """Whether `new` continues `old`. Its message `last`, with this `text`, should be the last message of `old`."""
    # A message is shortened if, for example, retrieved text is sent only once.
    is_much_shorter = new.messages.sizes[last] + LONG_BYTES <= old.messages.sizes[-1]
    is_shortened = is_much_shorter and any(end in old.last_ends for end in _ends(text, seed)[-2:])
    if new.messages.hashes[last] != old.messages.hashes[-1] and not is_shortened:
        return False
    if last + len(old.messages.hashes) <= 1:
        return True

    shared_messages = len({*new.messages.hashes} & {*old.messages.hashes})
    if is_shortened:
        shared_messages += 1
    return shared_messages >= 2  # with fewer, these are two conversations with one document


def _break(old: Fingerprint, new: Fingerprint, last: int) -> Break | None:
    """The first difference between two turns, if there is one. `last`: the index in `new` of the last message of
    `old`."""
    before = old.messages
    now = _Hashed(new.messages.hashes[: last + 1], new.messages.sizes[: last + 1])
    same = _common(before.hashes, now.hashes)
    lost_bytes = sum(now.sizes)

    if (old.model, old.settings) != (new.model, new.settings):
        part = "model" if old.model != new.model else "settings"
        cause = f"{part}_changed"
        lost_bytes += sum(old.system.sizes) + sum(old.tools.sizes)
    elif old.system != new.system:
        cause = "system_changed"
        part = "system"
        lost_bytes += sum(old.system.sizes[_common(old.system.hashes, new.system.hashes) :])
    elif old.tools != new.tools:
        same_tools = _common(old.tools.hashes, new.tools.hashes)
        cause = "tools_reordered" if old.sorted_tools == new.sorted_tools else "tools_changed"
        part = f"tool {same_tools + 1}"
        lost_bytes += sum(old.tools.sizes[same_tools:])
    elif same < len(before.hashes):
        cause = _history_change(before, now, same)
        part = f"message {same + 1}"
        lost_bytes -= sum(new.messages.sizes[:same])
    else:
        return None

    # Coding agents request the summary of a whole history without their tools.
    if old.tools.hashes and not new.tools.hashes and same == len(before.hashes) and part not in ("model", "settings"):
        cause = "history_compacted"
    return Break(new.number, cause, part, old.number, _tokens_in(lost_bytes))


def _history_change(before: _Hashed, now: _Hashed, same: int) -> str:
    """The cause if the messages `before` have become `now`, of which the first `same` are equal."""
    dropped = len(before.hashes) - len(now.hashes)
    if dropped > 0 and now.hashes[same:] == before.hashes[same + dropped :]:
        return "history_truncated"
    if dropped > 0 and sum(now.sizes[same:]) <= COMPACTED_SHARE_MAX * sum(before.sizes[same:]):
        return "history_compacted"
    return "messages_changed"


def _appended_system(old: Fingerprint, new: Fingerprint, roles: list[str]) -> Break | None:
    """The break if `new` has only appended to `old`. That loses the history if a new system message is moved to the
    front."""
    appended = range(len(old.messages.hashes), len(roles))
    index = next((index for index in appended if roles[index] in SYSTEM_ROLES), None)
    if index is None:
        return None
    return Break(new.number, "system_appended", f"message {index + 1}", old.number, _tokens_in(sum(old.messages.sizes)))


def _tokens_in(size_bytes: int) -> int:
    return max(round(size_bytes / CHARS_PER_TOKEN), 1)


def _hashed(texts: Sequence[bytes], seed: int) -> _Hashed:
    return _Hashed(array("Q", [keyed_hash(text, seed) for text in texts]), array("I", map(len, texts)))


def _ends(text: bytes, seed: int) -> array[int]:
    sizes = (1 << power for power in range(2, len(text).bit_length()))
    return array("Q", [keyed_hash(end, seed) for size in sizes for end in (text[:size], text[-size:])])


def _common(first: array[int], second: array[int]) -> int:
    """The length of the common prefix."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))

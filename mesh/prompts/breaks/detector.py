"""Detects prefix-cache breaks: requests that continue an earlier conversation but change its prefix.

Requests are added in order. False positives are worse than false negatives, so a request *continues* an earlier one
only if the two share a long message, and the new request contains the earlier one's last message followed by an
assistant reply. This excludes regenerated answers, edited questions, parallel branches, and unrelated requests with the
same few-shot examples.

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

from kvmesh.prompts.breaks.parts import Parts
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
"""The minimum size of a message that identifies a conversation. Shorter ones ("go on") also occur in unrelated ones."""
ANCHORS_MAX: Final = 4
"""Each request is indexed by the hashes of up to this many of its most recent long messages."""
BLOCK_BYTES: Final = 512
COMPACTED_SHARE_MAX: Final = 0.5
"""A changed history counts as compacted (summarized) if the replacement has fewer messages, and at most this fraction
of the size of the messages that it replaces."""


class Break(NamedTuple):
    """A prefix-cache break: `request` continues `previous` but changes its prefix. Both are 1-based request numbers."""

    request: int
    cause: str
    part: str
    """Where the requests differ: "model", "settings", "system", "tool N" or "message N". N is 1-based, and does not
    count the system prompt."""
    previous: int
    lost_tokens: int
    """The previous request's tokens that could have been reused. This is a lower bound, estimated from bytes: a
    template may put the tools before or after the system prompt, so neither counts when the other has changed."""


class _Hashed(NamedTuple):
    hashes: array[int]
    sizes: array[int]


@dataclass(eq=False, slots=True)
class Fingerprint:
    """The hashes and sizes that the detector keeps of one request, in place of its text."""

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
    """The `tag` of the earlier request whose prefix this request has changed."""
    size_bytes: int = 0


class BreakDetector:
    """Compares each request with the recent ones of the same `scope`."""

    def __init__(self) -> None:
        self.requests = self.continued = self.size_bytes = 0
        self._secret = secrets.randbits(64)
        self._recent: deque[Fingerprint] = deque()
        self._by_key: dict[int, Fingerprint] = {}

    def add(self, scope: bytes, parts: Parts, tag: bytes = b"") -> tuple[Fingerprint, Break | None]:
        """Add the next request. Returns its fingerprint, and the prefix-cache break that it causes, if any."""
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

            last = index + old.messages.hashes[::-1].index(hashes[index])  # expected index of old's last message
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
    """Whether `new` is a later turn of the same conversation as `old`.

    `last` is the index in `new` at which the last message of `old` is expected; `text` is the message found there.
    """
    # Clients may resend a message in shortened form, for example without the retrieved (RAG) text of its first turn.
    is_much_shorter = new.messages.sizes[last] + LONG_BYTES <= old.messages.sizes[-1]
    is_shortened = is_much_shorter and any(end in old.last_ends for end in _ends(text, seed)[-2:])
    if new.messages.hashes[last] != old.messages.hashes[-1] and not is_shortened:
        return False
    if last + len(old.messages.hashes) <= 1:
        return True

    shared_messages = len({*new.messages.hashes} & {*old.messages.hashes})
    if is_shortened:
        shared_messages += 1
    return shared_messages >= 2  # a single shared message may be the same document in two unrelated conversations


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
    """Classify how the message history changed from `before` to `now`. The first `same` messages are unchanged."""
    dropped = len(before.hashes) - len(now.hashes)
    if dropped > 0 and now.hashes[same:] == before.hashes[same + dropped :]:
        return "history_truncated"
    if dropped > 0 and sum(now.sizes[same:]) <= COMPACTED_SHARE_MAX * sum(before.sizes[same:]):
        return "history_compacted"
    return "messages_changed"


def _appended_system(old: Fingerprint, new: Fingerprint, roles: list[str]) -> Break | None:
    """For a request `new` that only appends to `old`: a break if it appends a system message, otherwise None.

    The engine may move that system message to the front of the prompt, which invalidates the cached history.
    """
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

"""Hashes of a request's prefixes, by which a router recognizes earlier prompts without their tokens.

Each hash covers all before it: the scope (API, salt and API key), the model, the template's settings, the tools, and
the messages as the client sent them. Nothing is converted, so unknown kinds of items and tools count too. Left out is
what clients change between turns without changing the prompt: ``cache_control`` and Claude Code's billing line.

There is a hash after each message. Texts, token ids and the messages before the first answer also have one after each
`BLOCK_BYTES`, since different prompts share documents and system prompts there. The last hash is the request's *tag*
(`kvmesh.protocol.prompt_tags`). The hashes are keyed, because a tag would confirm a guessed prompt. No I/O.
"""

from __future__ import annotations

import hashlib
from array import array
from typing import Any, Final, NamedTuple

import msgspec
from xxhash import xxh3_128_digest

from kvmesh.prompts.body import Body, first_prompt
from kvmesh.prompts.content import (
    CHARS_PER_TOKEN,
    SYSTEM_ROLES,
    Message,
    estimated_tokens,
    has_media,
    is_answer,
    parts_in,
    without_billing_line,
)

BLOCK_BYTES: Final = 1024
"""Roughly one chunk of text. A shorter prompt is not hashed: it cannot hit the cache, and is tokenized quickly."""
HASH_BYTES: Final = 12
TEXT_BYTES_MAX: Final = 16 << 20
"""About four million tokens. The rest of a longer text gets one hash, and a router does not look such a prompt up."""

_sorted: Final = msgspec.json.Encoder(order="sorted")


class PromptHashes(NamedTuple):
    """The hashes of one request. Sizes are bytes of JSON; an image counts as `MEDIA_TOKENS` tokens of text."""

    prefixes: list[bytes]
    prefix_bytes: list[int]
    """The size of each prefix."""
    size_bytes: int
    conversation: bytes = b""
    """The hash of everything before the first assistant message, shared by all turns of a chat. Empty if not a chat."""
    opening_bytes: int = 0
    """The size of the prefix before the first assistant message."""
    answered_bytes: int = 0
    """The size of the previous turn's prompt, which ends before the last answer; 0 without an answer."""
    appends_user: bool = False
    """Whether a user message follows the last assistant message. Many templates then drop earlier thinking."""
    appends_system: bool = False
    """Whether a system message follows the last assistant message. vLLM may move it to the front."""

    @property
    def tag(self) -> bytes:
        """The hash of the whole prompt, excluding the last partial block of a plain completion prompt."""
        return self.prefixes[-1]

    def thinned(self, prefixes_max: int) -> PromptHashes:
        """With at most so many evenly spaced prefixes, among them the last."""
        step = -(-len(self.prefixes) // prefixes_max)
        first = (len(self.prefixes) - 1) % step
        return self._replace(prefixes=self.prefixes[first::step], prefix_bytes=self.prefix_bytes[first::step])


class _Chain:
    def __init__(self, key: bytes, scope: bytes) -> None:
        self.prefixes: list[bytes] = []
        self.prefix_bytes: list[int] = []
        self.size_bytes = 0
        self._state = hashlib.blake2b(key=key, digest_size=HASH_BYTES, person=b"kvmesh-tag")
        self._state.update(hashlib.blake2b(scope).digest())

    def add(self, text: bytes | memoryview, size_bytes: int, *, ends_prefix: bool = True) -> None:
        self._state.update(xxh3_128_digest(text))
        self.size_bytes += size_bytes
        if ends_prefix:
            self.prefixes.append(self._state.digest())
            self.prefix_bytes.append(self.size_bytes)

    def add_blocks(self, text: bytes | memoryview) -> None:
        view = memoryview(text)
        start = 0
        while start < len(view):
            is_beyond = self.size_bytes > TEXT_BYTES_MAX
            block = view[start:] if is_beyond else view[start : start + BLOCK_BYTES]
            self.add(block, len(block))
            start += len(block)


def hashes_of(request: Body, scope: bytes, key: bytes = b"") -> PromptHashes | None:
    """The hashes of a request's first prompt; None if it is short, or has invalid token ids. Only requests of one
    `scope` share hashes. Raises `RecursionError` for JSON that is nested too deeply."""
    chain = _Chain(key, scope)
    head = msgspec.json.encode(_head(request))
    if request.prompt is not None:
        chain.add(head, 0, ends_prefix=False)
        hashes = _of_text(chain, first_prompt(request.prompt))
    else:
        chain.add(head, len(head), ends_prefix=False)
        hashes = _of_messages(chain, request)

    if not hashes.prefixes or hashes.size_bytes < BLOCK_BYTES:
        return None
    return hashes


def _head(request: Body) -> Body:
    """The parts of a request that precede its messages."""
    thinking = request.thinking.get("type") if isinstance(request.thinking, dict) else None
    return msgspec.structs.replace(
        request,
        prompt=None,
        messages=None,
        input=None,
        tools=_plain_content(request.tools),
        system=_plain_content(without_billing_line(request.system)),
        thinking=thinking,
    )


def _of_text(chain: _Chain, prompt: Any) -> PromptHashes:
    try:
        text = prompt.encode() if isinstance(prompt, str) else array("I", prompt).tobytes()
    except (OverflowError, TypeError):
        text = b""

    whole_bytes = len(text) // BLOCK_BYTES * BLOCK_BYTES
    chain.add_blocks(memoryview(text)[:whole_bytes])
    return PromptHashes(chain.prefixes, chain.prefix_bytes, len(text))


def _of_messages(chain: _Chain, request: Body) -> PromptHashes:
    messages = _messages(request)
    opening = next((index for index, message in enumerate(messages) if is_answer(message)), len(messages))
    _add_opening(chain, messages[:opening], has_tools=bool(request.tools))
    conversation = chain.prefixes[-1] if chain.prefixes else b""
    opening_bytes = chain.size_bytes

    answered_bytes = 0
    appended: list[Message] = []
    for index, message in enumerate(messages[opening:]):
        if not is_answer(message):
            appended.append(message)
        elif appended or index == 0:
            answered_bytes = chain.size_bytes
            appended = []
        chain.add(*_encoded(message))

    return PromptHashes(
        chain.prefixes,
        chain.prefix_bytes,
        chain.size_bytes,
        conversation,
        opening_bytes,
        answered_bytes,
        appends_user=any(map(_is_from_user, appended)),
        appends_system=any(message.get("role") in SYSTEM_ROLES for message in appended),
    )


def _messages(request: Body) -> list[Message]:
    given = request.input if request.messages is None else request.messages
    if isinstance(given, str):
        return [{"role": "user", "content": given}]
    return given or []


def _add_opening(chain: _Chain, messages: list[Message], *, has_tools: bool) -> None:
    """Hash the messages before the first assistant message, with a hash every `BLOCK_BYTES` where possible."""
    # A template may put the tools before or after the system prompt, so with tools each system message is hashed whole.
    is_in_system = has_tools
    for index, message in enumerate(messages):
        text, size_bytes = _encoded(message)
        is_in_system = is_in_system and message.get("role") in SYSTEM_ROLES
        if not is_in_system and index == 0:
            chain.add(b"", 0)
        if is_in_system or size_bytes != len(text):
            chain.add(text, size_bytes)
        else:
            chain.add_blocks(text)


def _encoded(message: Message) -> tuple[bytes, int]:
    """The message's canonical JSON (stable across turns), and its size in bytes (estimated if it has media)."""
    if message.get("role") == "system":
        message = message | {"content": without_billing_line(message.get("content"))}

    is_text = not isinstance(message.get("content") or message.get("output"), list)
    if is_text and "cache_control" not in message:
        text = _sorted.encode(message)
        return text, len(text)

    text = _sorted.encode(_plain(message))
    if not is_text and has_media(message):
        return text, CHARS_PER_TOKEN * estimated_tokens(message)
    return text, len(text)


def _plain(part: Message) -> Message:
    plain = {name: value for name, value in part.items() if name != "cache_control"}
    if "content" in plain:
        plain["content"] = _plain_content(plain["content"])
    return plain


def _plain_content(content: Any) -> Any:
    """The content without ``cache_control``. Clients turn a text into a list of one part to give it that field."""
    if not isinstance(content, list):
        return content

    parts = [_plain(part) if isinstance(part, dict) else part for part in content]
    if len(parts) == 1 and isinstance(parts[0], dict) and parts[0].get("type") == "text":
        return parts[0].get("text")
    return parts


def _is_from_user(message: Message) -> bool:
    """Whether a person wrote a message. In ``/v1/messages``, tool results have the user's role too."""
    parts = parts_in(message.get("content"))
    has_only_results = bool(parts) and all(part.get("type") == "tool_result" for part in parts)
    return message.get("role") == "user" and not has_only_results

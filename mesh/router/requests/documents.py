"""Reorders the documents of a request so that it shares the longest prefix with earlier requests.

    {"role": "user", "content": [
        {"type": "text", "text": "…", "order": "any"},      these two may be swapped
        {"type": "text", "text": "…", "order": "any"},
        {"type": "text", "text": "Which of them …?"}]}

The router remembers the prefixes that it has sent as hashes of their texts, so this needs no tokens. It picks the
document order that matches the longest remembered prefix; the remaining documents keep their relative order. So each
turn of a conversation gets its documents in the same order as the previous turn. Runs on the event loop."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.base.bounded import BoundedDict
from kvmesh.prompts.json_shape import may_be_object
from kvmesh.router.requests.request_body import NOT_STANDARD, RequestBody

MARK: Final = "order"
ANY: Final = "any"
PREFIXES_MAX: Final = 500_000
"""How many of the most recently sent prefixes are remembered. Each takes some 100 bytes."""
DIGEST_BYTES: Final = 16
"""Of SHA-256, which costs little more than half of Python 3.14's BLAKE2b on short texts."""
MOVABLE_MAX: Final = 256
"""The most documents that are reordered. A request that marks more keeps its original order."""
STEPS_MAX: Final = 2_000
"""The search budget: the most prefix lookups for one request, beside one for each of its pieces."""
HEAD_FIELDS: Final = ("model", "cache_salt", "tools", "system", "instructions")
"""The request fields that precede the messages in the prefix."""


class _Piece(NamedTuple):
    """The unit of prefix matching: a whole message, or the role or one content part of a message with documents."""

    digest: bytes
    group: int = -1
    """Pieces with the same number may be reordered among themselves. -1: the piece is fixed."""


class Arranged(NamedTuple):
    """A request with its documents in their new order."""

    text: bytes
    order: list[int]
    """Their original indexes. Empty beyond `MOVABLE_MAX`: their header would be too long for clients."""
    prefixes: list[bytes]
    """For `DocumentOrders.remember`."""


type MayFollow = Callable[[str], Awaitable[bool]]
"""Whether a request for this model may follow the order of other clients' requests, and so learn it."""


class DocumentOrders:
    """The prefixes of the requests that one router has sent."""

    def __init__(self) -> None:
        self._sent: BoundedDict[bytes, None] = BoundedDict(PREFIXES_MAX)

    async def arrange(self, body: RequestBody, may_follow: MayFollow | None = None) -> Arranged | None:
        """Reorder the documents of a request. None if no document is marked as movable, or if the body is invalid."""
        if body.excess or b'"order"' not in body.text or not may_be_object(body.text):
            return None

        try:
            return await self._arrange(body, may_follow)
        except (ValueError, RecursionError):
            return None

    def remember(self, prefixes: Iterable[bytes]) -> None:
        """Let later requests follow the order of this one."""
        for prefix in prefixes:
            self._sent.put(prefix, None)

    async def _arrange(self, body: RequestBody, may_follow: MayFollow | None) -> Arranged | None:
        encode: Callable[[Any], bytes] = msgspec.json.encode
        try:
            request = msgspec.json.decode(body.text)
        except NOT_STANDARD:
            request = await body.parse_leniently()
            encode = _encode_leniently

        messages = _messages(request)
        marked = [list(filter(_is_marked, _parts(message))) for message in messages]
        if not any(marked):
            return None

        await body.pause()
        pieces = _pieces(messages, marked)
        head = _digest([request.get(name) for name in HEAD_FIELDS])

        model = request.get("model")
        follows = may_follow is None or await may_follow(model if isinstance(model, str) else "")

        await body.pause()
        order, prefixes = _Search(self._sent if follows else (), pieces).best_order(head)
        documents = [part for parts in marked for part in parts]
        _place(messages, marked, (documents[index] for index in order))

        await body.pause()
        return Arranged(encode(request), order if len(order) <= MOVABLE_MAX else [], prefixes)


class _Search:
    """Finds the order of one request's documents. `sent`: the remembered prefixes."""

    def __init__(self, sent: Container[bytes], pieces: Sequence[_Piece]) -> None:
        self._sent = sent
        self._pieces = pieces
        self._steps_left = STEPS_MAX + len(pieces)
        self._groups: dict[int, list[int]] = {}
        """The indexes of each group's pieces."""
        for index, piece in enumerate(pieces):
            if piece.group >= 0:
                self._groups.setdefault(piece.group, []).append(index)

    def best_order(self, head: bytes) -> tuple[list[int], list[bytes]]:
        """The indexes of the documents in the best order, and the request's prefixes in that order."""
        document_of = {index: number for number, index in enumerate(chain.from_iterable(self._groups.values()))}

        first: tuple[int, ...] = ()
        if len(document_of) <= MOVABLE_MAX:
            _, first = self._longest(head, 0, frozenset())

        indexes, prefixes = self._complete(head, first)
        return [document_of[index] for index in indexes], prefixes

    def _longest(self, path: bytes, position: int, used: frozenset[int]) -> tuple[int, tuple[int, ...]]:
        """Search for the longest remembered continuation of the prefix with hash `path`, starting at `position`.

        Returns its length in pieces, and the indexes of its movable pieces in order. `used`: pieces already placed.
        """
        pieces = self._pieces
        first = position
        while position < len(pieces) and pieces[position].group < 0:
            path = _digest_of(path, pieces[position].digest)
            if not self._follows(path):
                return position - first, ()
            position += 1

        best: tuple[int, tuple[int, ...]] = (position - first, ())
        if position == len(pieces):
            return best

        tried = set()  # equal documents would be tried in every permutation
        for index in self._groups[pieces[position].group]:
            digest = pieces[index].digest
            if index in used or digest in tried:
                continue

            tried.add(digest)
            longer = _digest_of(path, digest)
            if self._follows(longer):
                length, more = self._longest(longer, position + 1, used | {index})
                if position - first + 1 + length > best[0]:
                    best = position - first + 1 + length, (index, *more)
        return best

    def _follows(self, prefix: bytes) -> bool:
        self._steps_left -= 1
        return self._steps_left > 0 and prefix in self._sent

    def _complete(self, path: bytes, first: Sequence[int]) -> tuple[list[int], list[bytes]]:
        """The indexes of all movable pieces, which begin with those of `first`, and the prefixes in that order."""
        order: list[int] = []
        prefixes = []
        chosen = set(first)
        rest = (index for index in chain.from_iterable(self._groups.values()) if index not in chosen)
        movable = chain(first, rest)

        for position, piece in enumerate(self._pieces):
            index = position
            if piece.group >= 0:
                index = next(movable)
                order.append(index)
            path = _digest_of(path, self._pieces[index].digest)
            prefixes.append(path)
        return order, prefixes


def _pieces(messages: Sequence[Any], marked: Sequence[list[Any]]) -> list[_Piece]:
    """Split the messages that have `marked` parts into pieces, and remove the marks. Other messages stay whole."""
    pieces: list[_Piece] = []
    for number, message in enumerate(messages):
        if not marked[number]:
            pieces.append(_Piece(_digest(message)))
            continue

        pieces.append(_Piece(_digest(message.get("role"))))
        for part in _parts(message):
            group = -1
            if _is_marked(part):
                del part[MARK]
                group = number
            pieces.append(_Piece(_digest(part), group))
    return pieces


def _place(messages: Sequence[Any], marked: Sequence[list[Any]], documents: Iterator[Any]) -> None:
    """Replace the `marked` parts of each message by the next `documents`."""
    for message, parts in zip(messages, marked, strict=True):
        if parts:
            marked_ids = set(map(id, parts))
            message["content"] = [next(documents) if id(part) in marked_ids else part for part in message["content"]]


def _messages(request: Any) -> list[Any]:
    """The messages of a chat request. The Responses API calls them ``input``."""
    if isinstance(request, dict):
        for name in ("messages", "input"):
            messages = request.get(name)
            if isinstance(messages, list):
                return messages
    return []


def _parts(message: Any) -> list[Any]:
    """A message's content parts; empty if its content is not a list."""
    content = message.get("content") if isinstance(message, dict) else None
    return content if isinstance(content, list) else []


def _is_marked(part: Any) -> bool:
    return isinstance(part, dict) and part.get(MARK) == ANY


def _encode_leniently(value: Any) -> bytes:
    """This keeps what only Python's parser accepts. msgspec would write ``NaN`` as null."""
    return json.dumps(value).encode()


def _digest(value: Any) -> bytes:
    try:
        text = msgspec.json.encode(value)
    except UnicodeEncodeError:
        text = _encode_leniently(value)
    return sha256(text).digest()[:DIGEST_BYTES]


def _digest_of(path: bytes, piece: bytes) -> bytes:
    """The hash of the prefix `path` extended by `piece`."""
    return sha256(path + piece).digest()[:DIGEST_BYTES]

"""Reorders the documents of a request so that it shares the longest prefix with earlier requests.

    {"role": "user", "content": [
        {"type": "text", "text": "…", "order": "any"},      these two may be swapped
        {"type": "text", "text": "…", "order": "any"},
        {"type": "text", "text": "Which of them …?"}]}

The router remembers the prefixes that it has sent as hashes of their texts, so this needs no tokens. It picks the
document order that matches the longest remembered prefix; the remaining documents keep their relative order. So each
turn of a conversation gets its documents in the same order as the previous turn. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.transport.bounded import BoundedDict

MARK: Final = "order"
ANY: Final = "any"
PREFIXES_MAX: Final = 500_000
"""How many of the most recently sent prefixes are remembered. Each takes some 100 bytes."""
MOVABLE_MAX: Final = 256
"""The most documents that are reordered. A request that marks more keeps its original order."""
STEPS_MAX: Final = 2_000
"""The search budget: the most prefix lookups to follow for one request."""
HEAD_FIELDS: Final = ("model", "cache_salt", "tools", "system", "instructions")
"""The request fields that precede the messages in the prefix."""


class _Piece(NamedTuple):
    """The unit of prefix matching: a whole message, or the role or one content part of a message with documents."""

    digest: bytes
    group: int = -1
    """Pieces with the same number may be reordered among themselves. -1: the piece is fixed."""


class DocumentOrders:
    """The prefixes of the requests that one router has sent."""

    def __init__(self) -> None:
        self._sent: BoundedDict[bytes, None] = BoundedDict(PREFIXES_MAX)
        self._steps = 0
        self._groups: dict[int, list[int]] = {}
        """For the request being arranged: the indexes of each group's pieces."""

    def arrange(self, body: bytes) -> tuple[bytes, list[int]] | None:
        """Return the body with its documents reordered, and their original indexes in the new order.

        Returns None if no document is marked as movable. With more than `MOVABLE_MAX` documents the index list is
        empty, because the response header that carries it would be too long for clients.
        """
        if b'"order"' not in body:
            return None

        try:
            return self._arrange(msgspec.json.decode(body))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None  # let the engine report the invalid body

    # --- internals -------------------------------------------------------------------------------------------------
    def _arrange(self, request: Any) -> tuple[bytes, list[int]] | None:
        messages = _messages(request)
        marked = [list(filter(_is_marked, _parts(message))) for message in messages]
        if not any(marked):
            return None

        pieces = _pieces(messages, marked)
        head = _digest([request.get(name) for name in HEAD_FIELDS])
        order = self._best_order(head, pieces)

        documents = [part for parts in marked for part in parts]
        _place(messages, marked, (documents[index] for index in order))
        return msgspec.json.encode(request), order if len(order) <= MOVABLE_MAX else []

    def _best_order(self, head: bytes, pieces: Sequence[_Piece]) -> list[int]:
        """The indexes of a request's documents in the best order, whose prefixes are then remembered."""
        self._steps = 0
        self._groups = {}
        for index, piece in enumerate(pieces):
            if piece.group >= 0:
                self._groups.setdefault(piece.group, []).append(index)
        document_of = {index: number for number, index in enumerate(chain.from_iterable(self._groups.values()))}

        first: tuple[int, ...] = ()
        if len(document_of) <= MOVABLE_MAX:
            _, first = self._longest(head, pieces, 0, frozenset())
        return [document_of[index] for index in self._remember(head, pieces, first)]

    def _longest(
        self, path: bytes, pieces: Sequence[_Piece], position: int, used: frozenset[int]
    ) -> tuple[int, tuple[int, ...]]:
        """Search for the longest remembered continuation of the prefix with hash `path`, starting at `position`.

        Returns its length in pieces, and the indexes of its movable pieces in order. `used`: pieces already placed.
        """
        first = position
        while position < len(pieces) and pieces[position].group < 0:
            path = _digest_of(path, pieces[position].digest)
            if path not in self._sent:
                return position - first, ()
            position += 1

        best: tuple[int, tuple[int, ...]] = (position - first, ())
        if position == len(pieces):
            return best

        for index in self._groups[pieces[position].group]:
            if index in used:
                continue
            self._steps += 1
            longer = _digest_of(path, pieces[index].digest)
            if longer in self._sent and self._steps < STEPS_MAX:
                length, more = self._longest(longer, pieces, position + 1, used | {index})
                if position - first + 1 + length > best[0]:
                    best = position - first + 1 + length, (index, *more)
        return best

    def _remember(self, path: bytes, pieces: Sequence[_Piece], first: Sequence[int]) -> list[int]:
        """Remember the prefixes of a request, whose movable pieces begin with those of `first`. Returns the indexes of
        all movable pieces, in their order."""
        order: list[int] = []
        chosen = set(first)
        rest = (index for index in chain.from_iterable(self._groups.values()) if index not in chosen)
        movable = chain(first, rest)

        for position, piece in enumerate(pieces):
            index = position
            if piece.group >= 0:
                index = next(movable)
                order.append(index)
            path = _digest_of(path, pieces[index].digest)
            self._sent.put(path, None)
        return order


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


def _digest(value: Any) -> bytes:
    return blake2b(msgspec.json.encode(value), digest_size=16).digest()


def _digest_of(path: bytes, piece: bytes) -> bytes:
    """The hash of the prefix `path` extended by `piece`."""
    return blake2b(path + piece, digest_size=16).digest()

"""A request's body in the form in which the router reads it: decompressed, in UTF-8, and counted (`json_shape`).

vLLM parses with Python's `json`, which accepts more than the standard: UTF-16, a byte-order mark, ``NaN``, and half of
an emoji. Such a body must still reach its model. An engine gets the client's own bytes unless the router has changed a
field. Runs on the event loop, and yields to it between large blocks.
"""

from __future__ import annotations

import asyncio
import codecs
import json
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec
from aiohttp import web

from kvmesh.base.units import KIB, MIB
from kvmesh.prompts.json_shape import (
    BLOCK_BYTES,
    TOO_MANY_FIELDS,
    Fields,
    JsonShape,
    may_be_object,
    rough_shape_of,
    shape_of,
)
from kvmesh.router.http.refusal import refusal
from kvmesh.router.requests.bodies import Body

NOT_STANDARD: Final = (msgspec.DecodeError, UnicodeError, RecursionError)
"""What msgspec raises for a text that it cannot decode."""
LENIENT_BYTES_MAX: Final = 16 * MIB
LENIENT_COMMAS_MAX: Final = 200_000
LENIENT_DIGITS_MAX: Final = 400
"""Python's parser gets no text beyond these limits. It is several times slower, and quadratic in a number's length."""
MEMBERS_MAX: Final = 1024
"""A gzip stream may have several members, each of which costs a copy of the input's block."""
PAUSED_BYTES_MIN: Final = 64 * KIB
_WINDOW_BITS: Final = {"gzip": zlib.MAX_WBITS | 16, "x-gzip": zlib.MAX_WBITS | 16, "deflate": zlib.MAX_WBITS}
_DIGITS_TO_ZERO: Final = bytes.maketrans(b"123456789", b"0" * 9)
_ANY_HEADER: Final = zlib.MAX_WBITS | 32

_fields: Final = msgspec.json.Decoder(Fields)


@dataclass(frozen=True, slots=True)
class RequestBody:
    """One body."""

    sent: bytes
    """What the engine gets."""
    text: bytes
    compression: str = ""
    """The ``Content-Encoding`` by which `sent` is really compressed."""
    shape: JsonShape | None = None
    """Set only if `text` exceeds a limit, so that it must not be decoded."""
    decoded_bytes: int = 0
    """See `JsonShape.decoded_bytes`."""

    @property
    def is_plain(self) -> bool:
        """Whether the engine gets `text` itself."""
        return self.sent is self.text

    @property
    def excess(self) -> str:
        """See `JsonShape.excess`."""
        return "" if self.shape is None else self.shape.excess

    def with_text(self, text: bytes) -> RequestBody:
        """The body after a change. If it was compressed, it only keeps that format: compressing takes too long."""
        if text is self.text:
            return self

        sent = zlib.compress(text, 0, _WINDOW_BITS[self.compression]) if self.compression else text
        return replace(self, sent=sent, text=text)

    async def pause(self) -> None:
        """Let the event loop run between two steps that take long for a large body."""
        if len(self.text) > PAUSED_BYTES_MIN:
            await asyncio.sleep(0)

    async def fields(self) -> Fields | None:
        """The top-level fields, of any size and whatever their values are. None unless the body is an object."""
        if not may_be_object(self.text):
            return None
        if self.shape is None:
            with suppress(*NOT_STANDARD):
                return _fields.decode(self.text)

        return (self.shape or await shape_of(self.text)).fields(self.text)

    async def parse_leniently(self, parse_constant: Callable[[str], object] | None = None) -> Any:
        """Decode the body as vLLM does. Raises `ValueError` or `RecursionError`, also if that would take too long."""
        text = self.text
        if self.excess or len(text) > LENIENT_BYTES_MAX or not may_be_object(text):
            raise ValueError("it is too large, or no object")
        if text.count(b",") > LENIENT_COMMAS_MAX or b"0" * LENIENT_DIGITS_MAX in text.translate(_DIGITS_TO_ZERO):
            raise ValueError("it has too many numbers or digits")

        await self.pause()
        document = json.loads(text, parse_constant=parse_constant)
        await self.pause()
        return document

    async def standard_text(self) -> bytes | None:
        """A copy for reading, in which values that only Python's parser accepts are replaced. None if that fails."""
        try:
            document = await self.parse_leniently(lambda _: None)
            text = json.dumps(document, ensure_ascii=False, check_circular=False).encode(errors="replace")
        except (ValueError, RecursionError):
            return None

        await self.pause()
        return text


async def open_body(sent: bytes, headers: Mapping[str, str], share: Body) -> RequestBody | web.Response:
    """Decompress and count a body. Returns an error response if it is too large. `share` is charged for its text."""
    compression = headers.get("content-encoding", "").strip().lower()
    text = await _decompressed(sent, share) if compression in _WINDOW_BITS else sent
    if isinstance(text, web.Response):
        return text
    if text is sent:  # engines ignore the header
        compression = ""

    text = await _in_utf_8(text, share)
    if isinstance(text, web.Response):
        return text
    if not may_be_object(text):
        return RequestBody(sent, text, compression)

    shape = await rough_shape_of(text)
    if shape.excess:
        shape = await shape_of(text)
    if shape.excess == TOO_MANY_FIELDS:
        return refusal(413, f"the request has {TOO_MANY_FIELDS}", is_public=True)
    if shape.excess:
        return RequestBody(sent, text, compression, shape)
    return RequestBody(sent, text, compression, decoded_bytes=shape.decoded_bytes)


def joined(fields: Fields) -> bytes:
    """The JSON object with these fields."""
    pieces: list[bytes | msgspec.Raw] = [b"{"]
    for number, (name, value) in enumerate(fields.items()):
        pieces += (b"," if number else b"", json.dumps(name).encode(), b":", value)
    return b"".join([*pieces, b"}"])


async def _decompressed(sent: bytes, share: Body) -> bytes | web.Response:
    """Returns `sent` itself if it is not compressed, or corrupt."""
    decompressor = zlib.decompressobj(_ANY_HEADER)
    members = 1
    blocks: list[bytes] = []
    pending = b""
    offset = 0
    while True:
        if not pending:
            pending = sent[offset : offset + BLOCK_BYTES]
            offset += len(pending)
        if decompressor.eof and pending:
            decompressor = zlib.decompressobj(_ANY_HEADER)
            members += 1
        if members > MEMBERS_MAX:
            return refusal(413, f"the request body has more than {MEMBERS_MAX} gzip members", is_public=True)

        try:
            block = decompressor.decompress(pending, BLOCK_BYTES)
        except zlib.error:
            return b"".join(blocks) if members > 1 else sent  # decompressors ignore what follows the last member
        if not (block or pending):
            return b"".join(blocks)

        if (refused := share.grow(len(block))) is not None:
            return refused
        blocks.append(block)
        pending = decompressor.unused_data or decompressor.unconsumed_tail
        await asyncio.sleep(0)


async def _in_utf_8(text: bytes, share: Body) -> bytes | web.Response:
    """Convert a JSON object from the other encodings that Python's parser detects. Returns anything else itself."""
    encoding = json.detect_encoding(text)
    if encoding == "utf-8" or not may_be_object(text, encoding):
        return text

    decoder = codecs.getincrementaldecoder(encoding)("replace")
    blocks = []
    for offset in range(0, len(text), BLOCK_BYTES):
        blocks.append(decoder.decode(text[offset : offset + BLOCK_BYTES]).encode())
        if (refused := share.grow(len(blocks[-1]))) is not None:
            return refused
        await asyncio.sleep(0)
    return b"".join(blocks)

"""Counts the values of a client's JSON, and finds its top-level fields, without decoding it.

Decoding, hashing and converting a request cost time for each value, so its size says little: 8 MB may be one image, or
three million empty messages. Brackets, commas and escaped quotes inside strings do not count, since prompts are full of
code. Nothing is validated, so this also works for what only Python's parser accepts, such as ``NaN``.

The text is read in blocks, between which the event loop runs.
"""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import dataclass, field
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvmesh.base.units import MIB

CONTAINERS_MAX: Final = 80_000
"""Objects and lists. A coding agent's million tokens have 10,000 to 30,000."""
VALUES_MAX: Final = 500_000
"""Strings, with the names of fields, and the further items of nested lists and objects."""
TOKEN_IDS_MAX: Final = 2_500_000
"""Items down to `TOKEN_IDS_DEPTH`, which are numbers unless they count above."""
TOKEN_IDS_DEPTH: Final = 3
"""That of a batch's token ids: in a list, in a list, in the request."""
BYTES_MAX: Final = 128 * MIB
"""With images. Decoding or encoding so much takes over half a second."""
FIELDS_MAX: Final = 10_000
"""Top-level fields. No API has a hundred."""
TOO_MANY_FIELDS: Final = f"more than {FIELDS_MAX:,} top-level fields"
BLOCK_BYTES: Final = MIB
START_BYTES: Final = 4096

_QUOTE: Final = ord('"')
_COMMA: Final = ord(",")
_BRACE: Final = ord("{")
_LOWER_CASE_BIT: Final = 0x20
"""It turns a square bracket into a brace."""
_IS_MARK: Final = bytes(code in b"{}[],:" for code in range(256))
_STEPS: Final = np.array([(code in b"{[") - (code in b"}]") for code in range(256)], np.int8)

Fields = dict[str, msgspec.Raw]


@dataclass(slots=True)
class JsonShape:
    """The counts of a text, so far."""

    size_bytes: int = 0
    containers: int = 0
    values: int = 0
    token_ids: int = 0
    depth_max: int = 0
    separators: list[int] = field(default_factory=list)
    """The offsets of the outer object's braces, and of its own colons and commas."""
    _depth: int = 0
    _is_in_string: bool = False
    _is_escaped: bool = False

    @property
    def excess(self) -> str:
        """The limit that the text exceeds; empty if it is within all."""
        if len(self.separators) > 2 * FIELDS_MAX + 1:
            return TOO_MANY_FIELDS
        if self.containers > CONTAINERS_MAX:
            return f"more than {CONTAINERS_MAX:,} JSON objects and lists"
        if self.values > VALUES_MAX:
            return f"more than {VALUES_MAX:,} JSON values"
        if self.token_ids > TOKEN_IDS_MAX:
            return f"more than {TOKEN_IDS_MAX:,} token ids"
        if self.size_bytes > BYTES_MAX:
            return f"more than {BYTES_MAX // MIB} MiB of JSON"
        return ""

    @property
    def decoded_bytes(self) -> int:
        """An estimate of the memory that the text takes once it is decoded, hashed and converted."""
        return 2 * self.size_bytes + 300 * self.containers + 60 * (self.values + self.token_ids)

    def add(self, block: bytes) -> None:
        """Count the next block."""
        offset = self.size_bytes
        self.size_bytes += len(block)

        block = self._without_escapes(block)
        if self._is_in_string and b'"' not in block:
            return

        codes = np.frombuffer(block, np.uint8)
        positions = self._marks_outside_strings(block, codes)
        marks = codes[positions]
        steps = _STEPS[marks]
        depths = np.cumsum(steps, dtype=np.int32) + self._depth
        self.depth_max = int(depths.max(initial=self.depth_max))
        self._depth += int(steps.sum(dtype=np.int32))

        is_comma = marks == _COMMA
        shallow_items = int(np.count_nonzero(is_comma & (depths <= TOKEN_IDS_DEPTH)))
        self.containers += int(np.count_nonzero(steps > 0))
        self.token_ids += shallow_items
        self.values += int(np.count_nonzero(is_comma)) - shallow_items

        is_separator = np.where(steps < 0, depths == 0, depths == 1)
        self.separators += (positions[is_separator][: 2 * FIELDS_MAX + 2] + offset).tolist()

    def fields(self, text: bytes) -> Fields | None:
        """The top-level fields of the whole text, whose values are not validated. None unless it is one object."""
        marks = bytes(text[offset] for offset in self.separators)
        if self.excess == TOO_MANY_FIELDS or not re.fullmatch(rb"\{((:,)*:)?\}", marks):
            return None

        view = memoryview(text)
        fields = {}
        for start, colon, end in zip(*(self.separators[first::2] for first in range(3)), strict=False):
            name = _name(text[start + 1 : colon])
            if name is None:
                return None
            fields[name] = msgspec.Raw(view[colon + 1 : end])
        return fields

    def _without_escapes(self, block: bytes) -> bytes:
        """Blank the escaped quotes, and keep all offsets."""
        if self._is_escaped:
            block = b"_" + block[1:]
        if b"\\" in block:
            block = block.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        self._is_escaped = block.endswith(b"\\")
        return block

    def _marks_outside_strings(self, block: bytes, codes: NDArray[np.uint8]) -> NDArray[np.intp]:
        is_quote = codes == _QUOTE
        is_in_string = np.logical_xor.accumulate(is_quote) ^ self._is_in_string
        self._is_in_string = bool(is_in_string[-1])
        self.values += int(np.count_nonzero(is_quote & is_in_string))

        is_mark = np.frombuffer(block.translate(_IS_MARK), np.bool_)
        return np.flatnonzero(is_mark & ~is_in_string)


def may_be_object(text: bytes, encoding: str = "utf-8") -> bool:
    """Whether a text begins with a brace, or with so much white space that one may follow."""
    return bool(text) and text[:START_BYTES].decode(encoding, "ignore").lstrip()[:1] in ("{", "")


async def shape_of(text: bytes) -> JsonShape:
    """Count a text. It stops early at `FIELDS_MAX`."""
    shape = JsonShape()
    for offset in range(0, len(text), BLOCK_BYTES):
        if offset:
            await asyncio.sleep(0)
        shape.add(text[offset : offset + BLOCK_BYTES])
        if shape.excess == TOO_MANY_FIELDS:
            break
    return shape


async def rough_shape_of(text: bytes) -> JsonShape:
    """Upper bounds of a text's containers and values, up to a limit: what is in strings counts too, and so do token
    ids. That takes a tenth of `shape_of`'s time."""
    if len(text) <= START_BYTES:
        return JsonShape(len(text), len(text) // 2, len(text) // 2)

    shape = JsonShape(len(text))
    for offset in range(0, len(text), BLOCK_BYTES):
        if shape.excess:
            break
        if offset:
            await asyncio.sleep(0)

        codes = np.frombuffer(memoryview(text)[offset : offset + BLOCK_BYTES], np.uint8)
        shape.containers += int(np.count_nonzero((codes | _LOWER_CASE_BIT) == _BRACE))
        shape.values += int(np.count_nonzero(codes == _COMMA)) + int(np.count_nonzero(codes == _QUOTE)) // 2
    return shape


async def is_surely_small(text: bytes) -> bool:
    """Whether a text is within the limits even if its strings count too."""
    return len(text) <= CONTAINERS_MAX or not (await rough_shape_of(text)).excess


def _name(text: bytes) -> str | None:
    if not text.lstrip().startswith(b'"'):
        return None
    try:
        name: str = json.loads(text.decode(errors="replace"))
    except ValueError:
        return None
    return name

"""Finds the model name of a request without a JSON body: in its path, its query, or a multipart form."""

from __future__ import annotations

import re
import zlib
from email.parser import BytesHeaderParser
from itertools import islice
from typing import Final
from urllib.parse import parse_qs, unquote

from kvmesh.transport.limits import MIB

READ_BYTES_MAX: Final = 8 * MIB
"""The limit on the decompressed size of a body: enough for a prompt of a million tokens."""
_MODELS: Final = "/v1/models/"
_DISPOSITION: Final = re.compile(rb"\n(?i:content-disposition):")
_FIELDS_MAX: Final = 256
_FIELD_BYTES_MAX: Final = 4096


def model_outside_json(target: str, body: bytes) -> str:
    """The model in a request to `target`, which is a path with its query. Empty if there is none."""
    path, _, query = target.partition("?")
    if path.startswith(_MODELS):
        return unquote(path.removeprefix(_MODELS))

    names = parse_qs(query).get("model")
    if names:
        return names[0]

    for header in islice(_DISPOSITION.finditer(body), _FIELDS_MAX):
        part = body[header.start() + 1 : header.start() + _FIELD_BYTES_MAX]  # headers, an empty line, the value
        headers, _, value = part.partition(b"\r\n\r\n")
        name = BytesHeaderParser().parsebytes(headers).get_param("name", "", "content-disposition")
        if name == "model":
            return value.partition(b"\r\n")[0].decode(errors="replace")
    return ""


def decompressed(body: bytes, encoding: str) -> bytes:
    """Decompress a gzip or deflate body. Returns `body` unchanged for other encodings, or if it is corrupt."""
    if encoding.lower() in ("gzip", "x-gzip", "deflate"):
        try:
            return zlib.decompressobj(zlib.MAX_WBITS | 32).decompress(body, READ_BYTES_MAX)
        except zlib.error:
            pass
    return body

"""Finds the model name of a request without a JSON body: in its path, its query, or a multipart form."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from email.message import Message
from typing import Final
from urllib.parse import parse_qs, unquote

from kvmesh.prompts.json_shape import BLOCK_BYTES
from kvmesh.router.requests.paths import MODEL_PREFIX

_DISPOSITION: Final = b"\ncontent-disposition:"
_HEADER_END: Final = re.compile(rb"\r?\n(?![ \t])")
_FIELDS_MAX: Final = 256
_FIELD_BYTES_MAX: Final = 4096
_PARAMETERS_MAX: Final = 16
"""Parsing a header takes a time that is quadratic in its semicolons. The model's field has one."""


async def model_outside_json(target: str, body: bytes) -> str:
    """The model in a request to `target`, which is a path with its query. Empty if there is none."""
    path, _, query = target.partition("?")
    if path.startswith(MODEL_PREFIX):
        return unquote(path.removeprefix(MODEL_PREFIX))

    names = parse_qs(query).get("model")
    if names:
        return names[0]

    async with aclosing(_form_fields(body)) as fields:
        async for field in fields:
            headers, _, value = field.partition(b"\r\n\r\n")
            if _field_name(headers) == "model":
                return value.partition(b"\r\n")[0].decode(errors="replace")
    return ""


async def is_form(body: bytes) -> bool:
    """Whether a body has a field of a multipart form."""
    async with aclosing(_form_fields(body)) as fields:
        return await anext(fields, None) is not None


async def _form_fields(body: bytes) -> AsyncGenerator[bytes, None]:
    """The start of each field, from the value of its ``Content-Disposition`` on: headers, an empty line, the value."""
    count = 0
    for offset in range(0, len(body), BLOCK_BYTES):
        if offset:
            await asyncio.sleep(0)

        block = body[offset : offset + BLOCK_BYTES + len(_DISPOSITION) - 1].lower()
        end = 0
        while (start := block.find(_DISPOSITION, end)) >= 0:
            end = start + len(_DISPOSITION)
            yield body[offset + end : offset + end + _FIELD_BYTES_MAX]

            count += 1
            if count == _FIELDS_MAX:
                return


def _field_name(headers: bytes) -> object:
    disposition = _HEADER_END.split(headers, 1)[0]
    if b"model" not in disposition or disposition.count(b";") > _PARAMETERS_MAX:
        return ""

    message = Message()
    message["content-disposition"] = disposition.decode("latin-1")
    return message.get_param("name", "", "content-disposition")

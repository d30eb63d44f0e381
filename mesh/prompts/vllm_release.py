"""The vLLM releases that changed how a request becomes a prompt, and which release an engine runs. No I/O."""

from __future__ import annotations

import re
from typing import Final

import msgspec

type Release = tuple[int, int]
"""A major and a minor version."""

VERSION: Final = "/version"

OLDEST: Final[Release] = (0, 32)
"""Assumed for an engine that reports no version, such as SGLang."""
TOOL_SEARCH: Final[Release] = (0, 35)
"""Adds ``tool_search`` and ``additional_tools`` to ``/v1/responses``."""
CUSTOM_GRAMMARS: Final[Release] = (0, 36)
"""Shows the grammar of a custom tool to the model, rewords its schema, and allows it in a namespace."""


class _Version(msgspec.Struct):
    version: str


def release_in(response: bytes) -> Release:
    """The release in an engine's response to ``GET /version``, or `OLDEST` if the response has none."""
    try:
        version = msgspec.json.decode(response, type=_Version).version
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return OLDEST

    numbers = re.match(r"(\d{1,4})\.(\d{1,4})", version)
    if numbers is None:
        return OLDEST
    return int(numbers[1]), int(numbers[2])

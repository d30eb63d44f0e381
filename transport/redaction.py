"""Removes secrets from text that an error is about to quote. Users paste keys where a file name belongs, and URLs with
passwords."""

from __future__ import annotations

import re
from typing import Final

from kvmesh.transport.access import READER_PREFIX

HIDDEN: Final = "***"
_KEYS: Final = re.compile(
    rf"{READER_PREFIX}\w+|(?<![A-Za-z0-9+/])(?:[A-Za-z0-9+/]{{43}}=|[A-Za-z0-9+/]{{22}}==)(?![\w=])"
)
"""A read-only key, or a cluster key in base64."""
_UNPADDED: Final = re.compile(r"\s*(?:[0-9a-f]{64}|[A-Za-z0-9+]{32})\s*")
"""An HTTP token, or a cluster key of 24 bytes. Hashes look the same, so these count only as a whole value."""
_PASSWORD: Final = re.compile(r"(?<=://)[^\s/]*@")
_BEFORE_HOST: Final = re.compile(r"^((?:[\w.-]+=)?\w+://)?.*@", re.DOTALL)
_CUT_PASSWORD: Final = re.compile(r"(://[^:/\[]*:)(?!\d*(?:[/,?#\s]|$))[^/]*")
"""In place of a port: the start of a password that was split off at a comma or a space."""
_QUERY: Final = re.compile(r"(?<=[?#]).+", re.DOTALL)


def redacted(message: str) -> str:
    """A message without the keys and the passwords of URLs that can be recognized in it."""
    return _PASSWORD.sub(f"{HIDDEN}@", _KEYS.sub(HIDDEN, message))


def redacted_value(text: str) -> str:
    """A value that was given in place of a file name or a word, unless it is a key or a token."""
    return HIDDEN if _UNPADDED.fullmatch(text) else redacted(text)


def redacted_address(text: str) -> str:
    """A URL or an address, which may be malformed, without its user, password and query."""
    text = _BEFORE_HOST.sub(rf"\1{HIDDEN}@", text)
    if "@" not in text:
        text = _CUT_PASSWORD.sub(rf"\1{HIDDEN}", text)
    return redacted_value(_QUERY.sub(HIDDEN, text))

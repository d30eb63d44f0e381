"""Carries a request's retention hint, and so its label, through the APIs in which SGLang drops ``custom_params``.

A router, or kvmesh's plugin in SGLang's API server, appends the hint's JSON to a value that reaches the scheduler. The
connector restores that value. No I/O.
"""

from __future__ import annotations

import base64
import json
from typing import Final

DROPPING_PATHS: Final = ("/v1/responses", "/v1/messages")
HINT_BYTES_MAX: Final = 2048
"""Enough for the longest label, with each character escaped."""
UNREADABLE_HINT: Final = b'{"label": 0}'
"""Stands in for a hint that cannot be passed on. Its label is invalid, so the request's pages are of unknown owner."""
DROPPED_SALT: Final = (
    "SGLang before 1.0 drops cache_salt in /v1/messages, so it would not isolate this request's KV cache: "
    "use /v1/chat/completions, or upgrade SGLang"
)

_MARK: Final = "-kvmesh_hint-"


def with_hint(value: str | None, hint: bytes) -> str:
    """Append the JSON text `hint` to the client's `value`. What is added is valid in an HTTP header."""
    if len(hint) > HINT_BYTES_MAX:
        hint = UNREADABLE_HINT
    return (value or "") + _MARK + base64.urlsafe_b64encode(hint).decode()


def split_hint(value: str | None) -> tuple[str | None, bytes]:
    """The inverse of `with_hint`. A value without a hint is returned as it is, with no bytes."""
    client_value, mark, suffix = (value or "").rpartition(_MARK)
    if not mark:
        return value, b""

    try:
        return client_value or None, base64.b64decode(suffix, b"-_", validate=True)
    except ValueError:
        return value, b""


def as_params(hint: bytes) -> dict[str, object]:
    """The ``custom_params`` that have the JSON text `hint`, which may be empty."""
    try:
        return {"kvmesh": json.loads(hint)} if hint else {}
    except (ValueError, RecursionError):
        return as_params(UNREADABLE_HINT)

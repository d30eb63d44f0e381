"""What a request says of its own chunks: for how long they are worth keeping, and what people call them.

    {"messages": […], "kv_transfer_params": {"kvmesh": {"keep_s": 600, "label": "ticket 4711"}}}

vLLM passes these parameters to its connector as they are, and SGLang those in ``custom_params`` to its scheduler. A
mistake in them never fails a request.
"""

from __future__ import annotations

import functools
import logging
from typing import Annotated

import msgspec

from kvmesh.protocol.messages import KEEP_S_MAX, LABEL_CHARS_MAX
from kvmesh.store.label_table import UNREADABLE_LABEL


class Hint(msgspec.Struct, forbid_unknown_fields=True):
    """For the prompt and the answer."""

    keep_s: Annotated[float, msgspec.Meta(ge=0, le=KEEP_S_MAX)] | None = None
    """0: the conversation is over."""
    label: Annotated[str, msgspec.Meta(max_length=LABEL_CHARS_MAX)] = ""
    until_used: bool = True
    """The next turn ends it. False: it lasts for its whole time, as for a document that many will ask about."""


def hint_in(params: object, field: str, log: logging.Logger) -> Hint | None:
    """The hint in `params`, the request's `field`. After a mistake only its label counts, since a purge relies on
    that."""
    given = params.get("kvmesh") if isinstance(params, dict) else None
    if given is None:
        return None
    try:
        return msgspec.convert(given, Hint)
    except msgspec.ValidationError as error:
        _warn(log, field, str(error))
    if not isinstance(given, dict) or (label := given.get("label")) in (None, ""):
        return None
    return Hint(label=label if isinstance(label, str) and len(label) <= LABEL_CHARS_MAX else UNREADABLE_LABEL)


def marks_warm_up(params: object) -> bool:
    """Whether ``kvmesh warm`` has sent the request with these parameters."""
    return isinstance(params, dict) and params.get("kvmesh_warm") is True


@functools.lru_cache(64)
def _warn(log: logging.Logger, field: str, error: str) -> None:
    """Once for each kind of mistake."""
    log.warning('kvmesh ignores the "kvmesh" field in a request\'s "%s", but for a valid label: %s', field, error)

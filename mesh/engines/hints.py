"""Parses a request's retention hint: how long to retain its chunks, and their label.

    {"messages": […], "kv_transfer_params": {"kvmesh": {"keep_s": 600, "label": "ticket 4711"}}}

vLLM passes these parameters to its connector as they are, and SGLang those in ``custom_params`` to its scheduler. An
invalid hint never fails a request.
"""

from __future__ import annotations

import functools
import logging
import re
from typing import Annotated, Final

import msgspec

from kvmesh.keys.label_sets import UNREADABLE_LABEL
from kvmesh.protocol.messages import KEEP_S_MAX, LABEL_CHARS_MAX

_SURROGATE: Final = re.compile("[\ud800-\udfff]")


class Hint(msgspec.Struct, forbid_unknown_fields=True):
    """A retention hint, which covers the prompt and the output."""

    keep_s: Annotated[float, msgspec.Meta(ge=0, le=KEEP_S_MAX)] | None = None
    """How many seconds to retain the chunks. 0 means that the conversation is over, so they are evicted first."""
    label: Annotated[str, msgspec.Meta(max_length=LABEL_CHARS_MAX)] = ""
    until_used: bool = True
    """True: the next turn ends the retention. False: it lasts for all of `keep_s`, as for a popular document."""


def hint_in(params: object, field: str, log: logging.Logger) -> Hint | None:
    """Parse the retention hint in `params`; None if there is none. `field` names that request field in warnings.

    An invalid hint is ignored except for its label, which a later purge needs to find the chunks.
    """
    given = params.get("kvmesh") if isinstance(params, dict) else None
    if given is None:
        return None

    try:
        hint = msgspec.convert(given, Hint)
        hint.label.encode()  # JSON can carry half an emoji, which the agent's messages cannot
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        _warn(log, field, f"{str(error)!r:.200}")  # it quotes the client's text
    else:
        return hint

    label = given.get("label") if isinstance(given, dict) else None
    if label in (None, ""):
        return None
    if isinstance(label, str) and len(label) <= LABEL_CHARS_MAX and not _SURROGATE.search(label):
        return Hint(label=label)
    return Hint(label=UNREADABLE_LABEL)


def marks_warm_up(params: object) -> bool:
    """Whether a request's `params` mark it as a warm-up request from ``kvmesh warm``."""
    return isinstance(params, dict) and params.get("kvmesh_warm") is True


@functools.lru_cache(64)
def _warn(log: logging.Logger, field: str, error: str) -> None:
    """Log each distinct error once."""
    log.warning('kvmesh ignores the "kvmesh" field in a request\'s "%s", except for a valid label: %s', field, error)

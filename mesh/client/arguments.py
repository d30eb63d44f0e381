"""Checks and converts the arguments of the client's calls, before anything is sent to the agent."""

from __future__ import annotations

from kvmesh.protocol import messages as protocol
from kvmesh.transport.errors import CallerError
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import DEADLINE_MAX_S


def check_terms(deadline_s: float, prefill_tokens_per_s: float | None, stall_s: float | None = None) -> None:
    """Raises `CallerError` if these are no terms of a get."""
    if not isinstance(deadline_s, (int, float)) or not 0 <= deadline_s <= DEADLINE_MAX_S:
        raise CallerError(f"deadline_s is {deadline_s!r}: use seconds, from 0 to {DEADLINE_MAX_S:g}")
    if stall_s is not None and not (isinstance(stall_s, (int, float)) and stall_s > 0):
        raise CallerError(f"stall_s is {stall_s!r}: use seconds, more than 0")
    rate = prefill_tokens_per_s
    if rate is not None and (not isinstance(rate, (int, float)) or not rate > 0):
        raise CallerError(f"prefill_tokens_per_s is {rate!r}: use tokens per second, more than 0")


def slice_numbers(part: Slice) -> tuple[int, int, int, int]:
    """A slice as messages have it."""
    return part.offset_bytes, part.run_bytes, part.stride_bytes, part.count


def check_keep(keep_s: float | None) -> None:
    if keep_s is not None and not (isinstance(keep_s, (int, float)) and 0 <= keep_s <= protocol.KEEP_S_MAX):
        raise CallerError(f"keep_s is {keep_s!r}: use seconds, from 0 to {protocol.KEEP_S_MAX:.0f}")


def check_label(label: str) -> None:
    if not isinstance(label, str) or len(label) > protocol.LABEL_CHARS_MAX:
        raise CallerError(f"label is {label!r}: use a string of at most {protocol.LABEL_CHARS_MAX} characters")
    try:
        label.encode()
    except UnicodeEncodeError:
        raise CallerError(f"label is {label!r}: it is not valid Unicode") from None

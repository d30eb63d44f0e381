"""Checks and converts the arguments of the client's calls, before anything is sent to the agent."""

from __future__ import annotations

from kvmesh.base.errors import CallerError
from kvmesh.keys.parts import Part
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.messages import REQUEST_ID_CHARS_MAX
from kvmesh.transport.limits import DEADLINE_MAX_S


def check_terms(deadline_s: float, prefill_tokens_per_s: float | None, stall_s: float | None = None) -> None:
    """Raises `CallerError` if the deadline, prefill throughput or stall time of a get is invalid."""
    if not isinstance(deadline_s, (int, float)) or not 0 <= deadline_s <= DEADLINE_MAX_S:
        raise CallerError(f"deadline_s is {deadline_s!r}: use seconds, from 0 to {DEADLINE_MAX_S:g}")
    if stall_s is not None and not (isinstance(stall_s, (int, float)) and stall_s > 0):
        raise CallerError(f"stall_s is {stall_s!r}: use seconds, more than 0")
    rate = prefill_tokens_per_s
    if rate is not None and (not isinstance(rate, (int, float)) or not rate > 0):
        raise CallerError(f"prefill_tokens_per_s is {rate!r}: use tokens per second, more than 0")


def check_ttl(ttl_s: float | None) -> None:
    """Raises `CallerError` if the time to live of a put is invalid."""
    if ttl_s is not None and not ttl_s > 0:
        raise CallerError(f"ttl_s is {ttl_s}: use the seconds until the chunks expire, more than 0")


def check_keep(keep_s: float | None) -> None:
    """Raises `CallerError` if the duration of a retention hint is invalid."""
    if keep_s is not None and not (isinstance(keep_s, (int, float)) and 0 <= keep_s <= protocol.KEEP_S_MAX):
        raise CallerError(f"keep_s is {keep_s!r}: use seconds, from 0 to {protocol.KEEP_S_MAX:.0f}")


def check_label(label: str) -> None:
    """Raises `CallerError` if a label is too long, or is not valid text."""
    if not isinstance(label, str) or len(label) > protocol.LABEL_CHARS_MAX:
        raise CallerError(f"label is {label!r}: use a string of at most {protocol.LABEL_CHARS_MAX} characters")
    check_text("label", label)


def check_text(what: str, text: str) -> None:
    """Raises `CallerError` unless `text` can be sent as UTF-8. The message leaves it out, since a salt is a secret."""
    if not isinstance(text, str):
        raise CallerError(f"{what} must be a string, not {type(text).__name__}")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise CallerError(f"{what} is not valid Unicode") from None


def slice_numbers(part: Part | None) -> tuple[int, int, int, int] | None:
    """The byte slice of `part` in its wire form, (offset, run length, stride, count); None for whole chunks."""
    if part is None:
        return None
    byte_slice = part.slice
    return byte_slice.offset_bytes, byte_slice.run_bytes, byte_slice.stride_bytes, byte_slice.count


def reported_id(request_id: str) -> str:
    """A request's id as agents keep it. A client of the engine has chosen it, so it may be any text."""
    return request_id[:REQUEST_ID_CHARS_MAX].encode(errors="replace").decode()

"""Analyses a log of requests: its prefix breaks, an example of each cause, and what it cannot show. No I/O."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from kvmesh.breaks.detector import ADVICE, Break, BreakDetector
from kvmesh.breaks.parts import Parts, parts_of
from kvmesh.prompts.body import Body, path_of
from kvmesh.prompts.gateway_logs import Logged
from kvmesh.transport.errors import SettingsError

CHARS_BEFORE: Final = 20
CHARS_SHOWN: Final = 52

GAPS: Final = {
    "no_body": "not analysed, since the log has no readable body",
    "redacted": "not analysed, since LiteLLM has redacted the messages (turn_off_message_logging)",
    "no_messages": "not analysed, since a prompt of /v1/completions has no turns",
    "stored_history": "not analysed, since the engine keeps the history (previous_response_id)",
    "no_tools": "the log has no tools, so changes of them are not seen",
    "no_system": "LiteLLM does not log the system prompt of /v1/messages, so changes of it are not seen",
    "no_settings": "LiteLLM does not log cache_salt and chat_template_kwargs, so changes of them are not seen",
}
"""What an analysis cannot see of some requests."""


def analyse(read: Callable[[], Iterable[Logged]], on_break: Callable[[Break], object]) -> dict[str, Any]:
    """The result as JSON. It reads the log a second time for the texts of the examples. Raises `SettingsError`."""
    detector = BreakDetector()
    requests, tokens, gaps = Counter[str](), Counter[str](), Counter[str]()
    examples: dict[str, Break] = {}
    for logged in read():
        request = logged.request or {}
        parts = _parts(logged)
        if gap := _own_gap(logged) or logged.gap:
            gaps[gap] += 1

        scope = json.dumps([request.get("cache_salt"), request.get("prompt_cache_key")]).encode()
        _, found = detector.add(scope, parts)
        if found is not None:
            on_break(found)
            requests[found.cause] += 1
            tokens[found.cause] += found.lost_tokens
            examples.setdefault(found.cause, found)

    wanted = {number for one in examples.values() for number in (one.previous, one.request)}
    numbered = zip(range(1, max(wanted, default=0) + 1), read(), strict=False)
    shown = {number: _parts(logged) for number, logged in numbered if number in wanted}
    causes = [
        {"cause": cause, "requests": requests[cause], "lost_tokens": lost, "advice": ADVICE[cause]}
        | {"example": _example(examples[cause], shown)}
        for cause, lost in tokens.most_common()
    ]
    unseen = [{"gap": gap, "requests": count, "why": GAPS[gap]} for gap, count in gaps.most_common()]
    return {"requests": detector.requests, "continued": detector.continued, "causes": causes, "unseen": unseen}


def _own_gap(logged: Logged) -> str:
    """Why even a whole request cannot be compared, if it cannot."""
    if (request := logged.request) is None:
        return ""
    if request.get("previous_response_id"):
        return "stored_history"
    return "" if request.get("messages") or request.get("input") else "no_messages"


def _parts(logged: Logged) -> Parts:
    """An unreadable request has empty ones, so that the others keep their numbers."""
    try:
        body = msgspec.convert(logged.request or {}, Body)
        body = Body() if body.previous_response_id else body
        return parts_of(logged.path or path_of(body), body)
    except (msgspec.ValidationError, UnicodeError, RecursionError, TypeError, AttributeError) as error:
        raise SettingsError(f"{logged.where} is no valid request: {error}") from None


def _example(found: Break, parts: dict[int, Parts]) -> dict[str, Any]:
    texts = [parts[number].text(found.part) for number in (found.previous, found.request)]
    start = max(len(os.path.commonprefix(texts)) - CHARS_BEFORE, 0)  # noqa: RUF071 - these are no paths
    before, after = (text[start : start + CHARS_SHOWN] for text in texts)
    return found._asdict() | {"before": before, "after": after}

"""Finds the prefix-cache breaks in a request log, with an example of each cause.

It also reports what could not be analysed because the log lacks the data. No I/O."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.prompts.body import Body, path_of
from kvmesh.prompts.breaks.detector import ADVICE, Break, BreakDetector
from kvmesh.prompts.breaks.parts import Parts, parts_of
from kvmesh.prompts.common_prefix import common_length
from kvmesh.prompts.gateway_logs import Logged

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
"""For each kind of data that a log may lack, a message that says what the analysis cannot detect as a result."""


def analyse(read: Callable[[], Iterable[Logged]], on_break: Callable[[Break], object]) -> dict[str, Any]:
    """Analyse a request log and return a JSON-serializable report. Raises `SettingsError`.

    `read` is called twice: the second pass collects the texts of the examples.
    """
    detector = BreakDetector()
    requests = Counter[str]()
    tokens = Counter[str]()
    gaps = Counter[str]()
    examples: dict[str, Break] = {}

    for logged in read():
        request = logged.request or {}
        parts = _parts(logged)
        gap = _own_gap(logged) or logged.gap
        if gap:
            gaps[gap] += 1

        scope = json.dumps([request.get("cache_salt"), request.get("prompt_cache_key")]).encode()
        _, prefix_break = detector.add(scope, parts)
        if prefix_break is not None:
            on_break(prefix_break)
            requests[prefix_break.cause] += 1
            tokens[prefix_break.cause] += prefix_break.lost_tokens
            examples.setdefault(prefix_break.cause, prefix_break)

    wanted = {number for example in examples.values() for number in (example.previous, example.request)}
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
    """The `GAPS` key for a request that cannot be compared even if it is fully logged; otherwise empty."""
    request = logged.request
    if request is None:
        return ""
    if request.get("previous_response_id"):
        return "stored_history"
    if request.get("messages") or request.get("input"):
        return ""
    return "no_messages"


def _parts(logged: Logged) -> Parts:
    """The parts of a request. An unreadable request has empty parts, so that the others keep their numbers."""
    try:
        body = msgspec.convert(logged.request or {}, Body)
        if body.previous_response_id:
            body = Body()
        return parts_of(logged.path or path_of(body), body)
    except (msgspec.ValidationError, UnicodeError, RecursionError, TypeError, AttributeError) as error:
        raise SettingsError(f"{logged.where} is not a valid request: {error}") from None


def _example(example: Break, parts: dict[int, Parts]) -> dict[str, Any]:
    texts = [parts[number].text(example.part) for number in (example.previous, example.request)]
    start = max(common_length(texts) - CHARS_BEFORE, 0)
    before, after = (text[start : start + CHARS_SHOWN] for text in texts)
    return example._asdict() | {"before": before, "after": after}

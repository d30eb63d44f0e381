"""Counts the prefix breaks of a router's traffic, and avoids one kind of them (``--sort-tools``). Runs on the loop."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from kvmesh.breaks.detector import Break, BreakDetector, Fingerprint
from kvmesh.breaks.parts import parts_of
from kvmesh.limits import METRICS_MODELS_MAX, OTHER_MODELS
from kvmesh.routing.body import Body


class BreakCounts:
    """Requests and lost tokens, by model and cause."""

    def __init__(self) -> None:
        self.detector = BreakDetector()
        self._requests, self._tokens = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        self._models: set[str] = set()

    def count(self, model: str, found: Break) -> None:
        """Count one."""
        if len(self._models) < METRICS_MODELS_MAX:
            self._models.add(model)
        self._requests[key := (model if model in self._models else OTHER_MODELS, found.cause)] += 1
        self._tokens[key] += found.lost_tokens

    def document(self) -> list[dict[str, Any]]:
        """For *stats*."""
        return [
            {"model": model, "cause": cause, "requests": self._requests[model, cause], "lost_tokens": tokens}
            for (model, cause), tokens in self._tokens.most_common()
        ]


class Analysis:
    """Of one request. Its text is dropped by `run`, which may come before or after its tokens."""

    def __init__(self, counts: BreakCounts, scope: bytes, request: Body) -> None:
        self.cause = self._model = ""
        self._counts, self._scope = counts, scope
        self._request: Body | None = request
        self._fingerprint: Fingerprint | None = None
        self._tokens: Sequence[int] = ()

    def run(self, model: str) -> None:
        """An engine has accepted the request. Further calls do nothing."""
        request, self._request, self._model = self._request, None, model
        if request is not None:
            with suppress(UnicodeError, RecursionError, TypeError, AttributeError):  # only the engine validates it
                parts = parts_of(request)
                self._fingerprint, found = self._counts.detector.add(self._scope, parts)
                self._count(found)
            self.tokenized(self._tokens)

    def tokenized(self, tokens: Sequence[int]) -> None:
        """These are the tokens of its whole prompt."""
        self._tokens = tokens if self._fingerprint is None else ()
        if tokens and self._fingerprint is not None:
            with suppress(OverflowError):  # no token ids
                self._count(self._counts.detector.tokenized(self._fingerprint, tokens))

    def _count(self, found: Break | None) -> None:
        if found is not None:
            self.cause = found.cause
            self._counts.count(self._model, found)


class _Tool(msgspec.Struct):
    name: str = ""
    function: _Tool | None = None


def with_sorted_tools(body: bytes) -> bytes:
    """A request with its tools in the order of their names. All values keep their bytes."""

    def name_of(text: msgspec.Raw) -> str:
        tool = msgspec.json.decode(text, type=_Tool)
        return (tool.function or tool).name

    with suppress(msgspec.DecodeError, UnicodeError, RecursionError, KeyError):  # the engine reports what is invalid
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        tools = msgspec.json.decode(fields["tools"], type=list[msgspec.Raw])
        if (ordered := sorted(tools, key=name_of)) != tools:
            return msgspec.json.encode({**fields, "tools": ordered})
    return body

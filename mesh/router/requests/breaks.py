"""Counts prefix-cache breaks: requests that change an earlier turn's prefix, and so cannot reuse its cached tokens.

``--sort-tools`` prevents the breaks that reordered tools cause. Runs on the event loop."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from typing import Final

import msgspec

from kvmesh.base.limits import METRICS_MODELS_MAX, OTHER_MODELS
from kvmesh.prompts.body import Body
from kvmesh.prompts.breaks.detector import Break, BreakDetector
from kvmesh.prompts.breaks.parts import parts_of
from kvmesh.protocol.responses.stats import BreakRow
from kvmesh.router.requests.decoded_memory import Release

CLIENTS_COUNTED_MAX: Final = 16
CLIENTS_SHOWN_MAX: Final = 3
"""How many clients are shown for each model and cause."""
_PRODUCT: Final = re.compile(r"[\w.-]{1,32}", re.ASCII)
"""The first word of a ``User-Agent``, without its version."""
_SDK: Final = re.compile(r"(?:Async)?(?:Azure)?(OpenAI|Anthropic)/([A-Za-z]{1,16}) ")
"""The ``User-Agent`` of an official SDK. Programs such as aider send no name of their own."""


class BreakCounts:
    """Counts the requests with a prefix-cache break, and the cached tokens that they lost, by model and cause."""

    def __init__(self) -> None:
        self.detector = BreakDetector()
        self._requests = Counter[tuple[str, str]]()
        self._tokens = Counter[tuple[str, str]]()
        self._clients: dict[tuple[str, str], Counter[str]] = {}
        self._models: set[str] = set()

    def count(self, model: str, cause: str, lost_tokens: int, client: str) -> None:
        """Count one prefix-cache break."""
        if len(self._models) < METRICS_MODELS_MAX:
            self._models.add(model)
        key = (model if model in self._models else OTHER_MODELS, cause)
        self._requests[key] += 1
        self._tokens[key] += lost_tokens

        clients = self._clients.setdefault(key, Counter())
        if client and (client in clients or len(clients) < CLIENTS_COUNTED_MAX):
            clients[client] += lost_tokens

    def document(self) -> list[BreakRow]:
        """The counts as rows for the stats query. Each row lists the clients that have lost the most tokens."""
        return [
            {
                "model": model,
                "cause": cause,
                "requests": self._requests[model, cause],
                "lost_tokens": tokens,
                "clients": [client for client, _ in self._clients[model, cause].most_common(CLIENTS_SHOWN_MAX)],
            }
            for (model, cause), tokens in self._tokens.most_common()
        ]


class Analysis:
    """Checks one request for a prefix-cache break, in two steps: `run` finds the cause in the request's text, and
    `finish` records the lost tokens, as measured from the chunk keys that the engine reports."""

    def __init__(self, counts: BreakCounts, scope: bytes, path: str, request: Body, user_agent: str) -> None:
        self.cause = ""
        self.tag = b""
        """The request's tag, if it has one."""
        self.previous_tag = b""
        """The tag of the earlier request whose prefix this request has changed."""
        self._counts = counts
        self._scope = scope
        self._path = path
        self._request: Body | None = request
        self._client = client_name(user_agent)
        self._model = ""
        self._break: Break | None = None
        self._release: Release | None = None

    def defer(self, release: Release | None) -> None:
        """Keep the decoded request until `run`, so that the analysis does not delay it. `release` returns its memory.
        Without that, the request is compared now, although its engine may still refuse it."""
        self._release = release
        if release is None:
            self._compare()

    def run(self, model: str) -> None:
        """Look for a prefix-cache break. Call once an engine has accepted the request."""
        self._model = model
        self._compare()

    def drop_request(self) -> None:
        """Free the decoded request. Idempotent."""
        self._request = None
        self._scope = b""
        if self._release is not None:
            self._release()
            self._release = None

    def _compare(self) -> None:
        request = self._request
        scope = self._scope
        self.drop_request()
        if request is None:
            return

        with suppress(UnicodeError, RecursionError, TypeError, AttributeError):  # only the engine validates it
            fingerprint, prefix_break = self._counts.detector.add(scope, parts_of(self._path, request), self.tag)
            if (
                prefix_break is not None and prefix_break.cause != "system_appended"
            ):  # an appended system message may or may not break the prefix: only the chunk keys tell
                self._break = prefix_break
                self.cause = prefix_break.cause
                self.previous_tag = fingerprint.previous_tag

    def finish(self, lost_tokens: int | None = None, cause: str = "") -> None:
        """Count the prefix-cache break, if there is one.

        `lost_tokens`: how many tokens of the previous turn are not a prefix of this one, according to their chunk keys.
            None if the keys of either turn were not reported; then the estimate from the text is used.
        `cause`: the cause to record if tokens were lost but the text shows no break.
        """
        if lost_tokens is None:
            lost_tokens = 0 if self._break is None else self._break.lost_tokens

        self.cause = (self.cause or cause) if lost_tokens else ""
        if self.cause:
            self._counts.count(self._model, self.cause, lost_tokens, self._client)


def client_name(user_agent: str) -> str:
    """The name under which a client's breaks are shown."""
    sdk = _SDK.match(user_agent)
    if sdk:
        return f"unnamed ({sdk[1]} {sdk[2]} SDK)"

    product = _PRODUCT.match(user_agent)
    return product[0] if product else ""


class _Tool(msgspec.Struct):
    name: str = ""
    function: _Tool | None = None


def with_sorted_tools(body: bytes) -> bytes:
    """The request body with its tools sorted by name. All JSON values are preserved byte for byte."""

    def name_of(text: msgspec.Raw) -> str:
        tool = msgspec.json.decode(text, type=_Tool)
        return (tool.function or tool).name

    with suppress(msgspec.DecodeError, UnicodeError, RecursionError, KeyError):  # the engine reports what is invalid
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        tools = msgspec.json.decode(fields["tools"], type=list[msgspec.Raw])
        ordered = sorted(tools, key=name_of)
        if ordered != tools:
            return msgspec.json.encode({**fields, "tools": ordered})
    return body

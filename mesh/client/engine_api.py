"""A blocking client of an inference engine's HTTP API, for ``warm`` and the CLI."""

from __future__ import annotations

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from typing import Final

import msgspec

from kvmesh.prompts.tokenizing import TOKENIZE, PromptTokens, TokenPlan, is_missing_route
from kvmesh.protocol.engine_sleep import SLEEP_PATHS, says_asleep
from kvmesh.settings import is_loopback, parse_url
from kvmesh.transport.errors import CallerError, UnreachableError

WAITING: Final = ("vllm:num_requests_waiting", "sglang:num_queue_reqs")
"""The engines' own metrics of the requests that wait."""


class _RejectedError(CallerError):
    """The engine has answered with an error."""

    def __init__(self, status: int, answer: bytes) -> None:
        super().__init__(_reason(status, answer))
        self.is_missing_route = is_missing_route(status, answer)


class Engine:
    """The HTTP API of an inference engine."""

    def __init__(self, url: str, api_key: str = "") -> None:
        self.url = parse_url(url, flag="--engine")
        self.is_loopback = is_loopback(urllib.parse.urlsplit(self.url).hostname or "")
        self._headers = {"Content-Type": "application/json"} | (
            {"Authorization": f"Bearer {api_key}"} if api_key else {}
        )
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self._sleep_paths = list(SLEEP_PATHS)
        self._has_render = True

    def ask(self, path: str, body: object = None, *, timeout_s: float = 30.0) -> bytes:
        """The answer. `body`: JSON, or what to encode as such. Raises `CallerError` with the engine's reason, or
        `UnreachableError`."""
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        try:
            with self._opener.open(self._request(path, data), timeout=timeout_s) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            with error:
                raise _RejectedError(error.code, error.read()) from None
        except (OSError, http.client.HTTPException) as error:
            why = getattr(error, "reason", error)
            raise UnreachableError(f"the engine at {self.url} does not respond ({why})") from None

    def tokens(self, plan: TokenPlan) -> PromptTokens:
        """The tokens of a prompt. Raises as `ask`."""
        if (given := plan.given_tokens()) is not None:
            return given

        why = "the request has no prompt"
        for query in plan.queries():
            if query.path != TOKENIZE and not self._has_render:
                continue
            try:
                return plan.read(query, self.ask(query.path, query.body))
            except _RejectedError as error:
                why = str(error)
                self._has_render &= not error.is_missing_route
            except ValueError as error:
                why = str(error)
        raise CallerError(why)

    def models(self) -> list[str]:
        """The names of the models that it serves. Raises `CallerError` if it is no engine, or has none."""
        try:
            found = [str(model["id"]) for model in json.loads(self.ask("/v1/models"))["data"]]
        except (ValueError, LookupError, TypeError):
            raise CallerError(f"the server at {self.url} is not an engine: pass the URL that clients use") from None
        if not found:
            raise CallerError(f"the engine at {self.url} serves no model")
        return found

    def is_sglang(self) -> bool:
        """Whether it says so in its list of models."""
        try:
            return any(model["owned_by"] == "sglang" for model in json.loads(self.ask("/v1/models"))["data"])
        except (CallerError, ValueError, LookupError, TypeError):
            return False

    def check_awake(self) -> None:
        """Raises `UnreachableError` if it sleeps or is paused: requests would wait until it is woken."""
        for path in list(self._sleep_paths):
            try:
                with self._opener.open(self._request(path), timeout=30) as answer:
                    is_asleep = says_asleep(path, answer.status, answer.read())
            except urllib.error.HTTPError as error:
                with error:
                    is_asleep = says_asleep(path, error.code, error.read())
            except (OSError, http.client.HTTPException):
                continue  # the next request says why
            if is_asleep:
                raise UnreachableError(f"the engine at {self.url} sleeps or is paused: wake it")
            if is_asleep is None:
                self._sleep_paths.remove(path)

    def _request(self, path: str, data: bytes | None = None) -> urllib.request.Request:
        return urllib.request.Request(self.url + path, data, self._headers)  # noqa: S310 - parse_url takes http alone

    def has_waiting(self) -> bool:
        """Whether requests wait there. False if it does not say so."""
        try:
            lines = self.ask("/metrics").decode(errors="replace").splitlines()
        except CallerError:
            return False
        return any(line.startswith(WAITING) and float(line.rsplit(" ", 1)[1]) > 0 for line in lines)


def _reason(status: int, answer: bytes) -> str:
    """What an engine says of a request that it refuses."""
    try:
        document = json.loads(answer)
        error = document.get("error", document)
        text = str(error.get("message") or error.get("detail") or answer.decode())
    except (ValueError, AttributeError):
        text = answer.decode(errors="replace")
    return f"the engine rejected the request ({status}): {' '.join(text.split())[:300]}"

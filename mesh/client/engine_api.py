"""A blocking client of an inference engine's HTTP API, for ``warm`` and the CLI."""

from __future__ import annotations

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from typing import Final

import msgspec

from kvmesh.base.errors import CallerError, UnreachableError
from kvmesh.config.settings import is_loopback, parse_url
from kvmesh.prompts.tokenizing import TOKENIZE, PromptTokens, TokenPlan, is_missing_route
from kvmesh.prompts.vllm_release import OLDEST, VERSION, Release, release_in
from kvmesh.protocol.engine_sleep import SLEEP_PATHS, says_asleep
from kvmesh.transport.redaction import HIDDEN

WAITING: Final = ("vllm:num_requests_waiting", "sglang:num_queue_reqs")
"""The metrics in which vLLM and SGLang count their queued requests."""
SECRET_CHARS_MIN: Final = 6


class RejectedError(CallerError):
    """The engine has responded with an error."""

    def __init__(self, status: int, response: bytes) -> None:
        super().__init__(_reason(status, response))
        self.status = status
        self.is_missing_route = is_missing_route(status, response)


class Engine:
    """The HTTP API of an inference engine."""

    def __init__(self, url: str, api_key: str = "", *, rank: int | None = None) -> None:
        """`rank`: the data-parallel rank that gets all requests; by default the engine chooses."""
        self.url = parse_url(url, flag="--engine")
        self.is_loopback = is_loopback(urllib.parse.urlsplit(self.url).hostname or "")
        self._headers = {"Content-Type": "application/json"}
        self._api_key = _checked_key(api_key)
        if rank is not None:
            self._headers["X-data-parallel-rank"] = str(rank)
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self._sleep_paths = list(SLEEP_PATHS)
        self._has_render = True

    def ask(self, path: str, body: object = None, *, timeout_s: float = 30.0) -> bytes:
        """Send a request, and return the body of the response. `body`: JSON, or a value to encode as JSON. Raises
        `CallerError` with the engine's reason, or `UnreachableError`."""
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        try:
            with self._opener.open(self._request(path, data), timeout=timeout_s) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            with error:
                raise RejectedError(error.code, self._without_key(error.read())) from None
        except (OSError, http.client.HTTPException) as error:
            why = getattr(error, "reason", error)
            raise UnreachableError(f"the engine at {self.url} does not respond ({why})") from None

    def tokens(self, plan: TokenPlan) -> PromptTokens:
        """Have the engine tokenize a prompt, unless it is already given as token ids. Raises the errors of `ask`."""
        if plan.depends_on_release:
            plan = plan.for_release(self._release())

        given = plan.given_tokens()
        if given is not None:
            return given

        why = "the request has no prompt"
        for query in plan.queries():
            if query.path != TOKENIZE and not self._has_render:
                continue
            try:
                return plan.read(query, self.ask(query.path, query.body))
            except RejectedError as error:
                why = str(error)
                if error.is_missing_route:
                    self._has_render = False
            except ValueError as error:
                why = str(error)
        raise CallerError(why)

    def _release(self) -> Release:
        try:
            return release_in(self.ask(VERSION))
        except RejectedError:
            return OLDEST

    def models(self) -> list[str]:
        """The names of the models that the engine serves. Raises `CallerError` if the server is not an engine, or
        serves none."""
        try:
            names = [str(model["id"]) for model in json.loads(self.ask("/v1/models"))["data"]]
        except (ValueError, LookupError, TypeError):
            raise CallerError(f"the server at {self.url} is not an engine: pass the URL that clients use") from None
        if not names:
            raise CallerError(f"the engine at {self.url} serves no model")
        return names

    def is_sglang(self) -> bool:
        """Whether the engine is SGLang, according to its list of models."""
        try:
            return any(model["owned_by"] == "sglang" for model in json.loads(self.ask("/v1/models"))["data"])
        except (CallerError, ValueError, LookupError, TypeError):
            return False

    def check_awake(self) -> None:
        """Raises `UnreachableError` if the engine is asleep or paused: requests would wait until it is woken."""
        for path in self._sleep_paths:
            try:
                with self._opener.open(self._request(path), timeout=30) as response:
                    is_asleep = says_asleep(path, response.status, response.read())
            except urllib.error.HTTPError as error:
                with error:
                    is_asleep = says_asleep(path, error.code, error.read())
            except (OSError, http.client.HTTPException):
                continue  # connection error: the caller's next request reports it
            if is_asleep:
                raise UnreachableError(f"the engine at {self.url} sleeps or is paused: wake it")
            if is_asleep is None:
                self._sleep_paths = [other for other in self._sleep_paths if other != path]

    def _request(self, path: str, data: bytes | None = None) -> urllib.request.Request:
        request = urllib.request.Request(self.url + path, data, self._headers)  # noqa: S310 - parse_url takes only http
        if self._api_key:  # a redirect may lead to any host
            request.add_unredirected_header("Authorization", f"Bearer {self._api_key}")
        return request

    def _without_key(self, response: bytes) -> bytes:
        """Some gateways quote the key that they refuse. A short one is a placeholder, and may be part of any word."""
        if len(self._api_key) < SECRET_CHARS_MIN:
            return response
        return response.replace(self._api_key.encode(), HIDDEN.encode())

    def has_waiting(self) -> bool:
        """Whether requests are queued at the engine. False if its metrics do not show that."""
        try:
            lines = self.ask("/metrics").decode(errors="replace").splitlines()
        except CallerError:
            return False
        return any(line.startswith(WAITING) and float(line.rsplit(" ", 1)[1]) > 0 for line in lines)


def _checked_key(api_key: str) -> str:
    """The key without the line end that a file or a Kubernetes Secret leaves. Python's own error would quote it."""
    key = api_key.strip().removeprefix("\ufeff")
    if not (key.isascii() and key.isprintable()):
        raise CallerError("the API key has a line break, or a character that is not ASCII: check KVMESH_ENGINE_API_KEY")
    return key


def _reason(status: int, response: bytes) -> str:
    """The error message for a request that the engine has rejected."""
    try:
        document = json.loads(response)
        error = document.get("error", document)
        text = str(error.get("message") or error.get("detail") or response.decode())
    except (ValueError, AttributeError):
        text = response.decode(errors="replace")
    return f"the engine rejected the request ({status}): {' '.join(text.split())[:300]}"

"""Rejects malformed HTTP without echoing it: aiohttp's own error quotes the line, which may hold part of an API key."""

from __future__ import annotations

import logging
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

MALFORMED = "not a valid HTTP/1.1 request, or its URL or headers exceed the limits"

log = logging.getLogger(__name__)


class _Protocol(web.RequestHandler):
    """aiohttp's protocol of one connection."""

    __slots__ = ()

    def handle_error(
        self, request: Any, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)

        log.info("refused a connection from %s: %s", request.remote, MALFORMED)
        # The request path is unknown, so use an error format that is valid in both OpenAI's and Anthropic's API.
        error = {"message": MALFORMED, "type": "invalid_request_error"}
        response = web.json_response({"type": "error", "error": error}, status=400)
        response.force_close()
        return response


def new_protocol(server: web.Server) -> web.RequestHandler:
    """The protocol for a new connection to `server`."""
    protocol = server()
    protocol.__class__ = _Protocol  # aiohttp offers no hook for a custom protocol class
    return protocol

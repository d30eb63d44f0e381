"""The errors that the router itself gives to clients."""

from __future__ import annotations

import json
import math
import os
import ssl
from typing import Final

import aiohttp
from aiohttp import hdrs, web

_TYPES: Final = {
    401: ("invalid_request_error", "authentication_error"),
    403: ("invalid_request_error", "permission_error"),
    404: ("invalid_request_error", "not_found_error"),
    413: ("invalid_request_error", "request_too_large"),
    429: ("rate_limit_error", "rate_limit_error"),
    503: ("server_error", "overloaded_error"),
}
"""``error.type`` by status, in OpenAI's API and in Anthropic's."""
_SERVER_TYPES: Final = ("server_error", "api_error")
_CLIENT_TYPES: Final = ("invalid_request_error", "invalid_request_error")
_READABLE: Final = {"Access-Control-Allow-Origin": "*", "Access-Control-Expose-Headers": hdrs.RETRY_AFTER}
"""CORS headers that let cross-origin pages read a 401, or an error's ``Retry-After``. They hold nothing private."""
NO_DETAILS: Final = "the router gives the cause only to clients whose API key an engine has accepted"
RETRY_AFTER_S: Final = 5


class _Refusal(web.Response):
    why = ""
    is_public = False


def refusal(status: int, why: str, *, retry_after_s: float | None = None, is_public: bool = False) -> web.Response:
    """An error response in the OpenAI API's format. See also `in_api_form`.

    `is_public`: it is about the request alone, so `hide_details` leaves it.
    """
    response = _Refusal(status=status, content_type="application/json")
    response.why = why
    response.is_public = is_public
    if retry_after_s is not None:
        seconds = max(math.ceil(min(retry_after_s, 3600)), 1)
        response.headers.update(_READABLE | {hdrs.RETRY_AFTER: str(seconds)})
    if status == web.HTTPUnauthorized.status_code:
        response.headers.update(_READABLE | {hdrs.WWW_AUTHENTICATE: "Bearer"})
    in_api_form(response, "")
    return response


def hide_details(response: web.StreamResponse) -> None:
    """Remove what a `refusal` says about the nodes and their load. Other responses are left unchanged."""
    if not isinstance(response, _Refusal) or response.is_public:
        return

    response.why = f"{response.reason.lower() or 'error'}; {NO_DETAILS}"
    if hdrs.RETRY_AFTER in response.headers:
        response.headers[hdrs.RETRY_AFTER] = str(RETRY_AFTER_S)
    in_api_form(response, "")


def in_api_form(response: web.StreamResponse, path: str) -> None:
    """Format a `refusal`'s body for the API at `path` (OpenAI or Anthropic). Other responses are left unchanged."""
    if not isinstance(response, _Refusal):
        return

    status = response.status
    openai_type, anthropic_type = _TYPES.get(status, _SERVER_TYPES if status >= 500 else _CLIENT_TYPES)
    if path.startswith("/v1/messages"):
        body = {"type": "error", "error": {"message": response.why, "type": anthropic_type, "code": status}}
    else:
        body = {"error": {"message": response.why, "type": openai_type, "code": status}}
    response.text = json.dumps(body)


def error_text(error: Exception) -> str:
    """Why a request to an engine failed, without the engine's address, which the caller's message already has."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        why = getattr(error.certificate_error, "verify_message", error.certificate_error)
        return f"its TLS certificate is not trusted ({why}): set SSL_CERT_FILE to its CA for the router"
    if isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, ssl.SSLError):
        return f"the TLS handshake failed ({error.os_error.reason}): does it serve https?"

    if isinstance(error, aiohttp.ClientConnectorError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    if isinstance(error, aiohttp.ClientConnectorError):
        return error.os_error.strerror or "no connection"
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return "the connection timed out"
    return str(error) or type(error).__name__

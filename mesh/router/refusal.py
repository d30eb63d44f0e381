"""The errors that the router itself gives to clients."""

from __future__ import annotations

import math
import os
import ssl

import aiohttp
from aiohttp import hdrs, web


def refusal(status: int, why: str, *, retry_after_s: float | None = None) -> web.Response:
    """An error in the form of OpenAI's API."""
    headers = {} if retry_after_s is None else {hdrs.RETRY_AFTER: str(max(math.ceil(min(retry_after_s, 3600)), 1))}
    error = {"message": why, "type": "server_error", "code": status}
    return web.json_response({"error": error}, status=status, headers=headers)


def error_text(error: Exception) -> str:
    """Why a request to an engine failed, without the address, which messages have already."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        why = getattr(error.certificate_error, "verify_message", error.certificate_error)
        return f"its TLS certificate is not trusted ({why}): set SSL_CERT_FILE to its CA for the router"
    if isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, ssl.SSLError):
        return f"the TLS handshake failed ({error.os_error.reason}): does it serve https?"
    if isinstance(error, aiohttp.ClientConnectorError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    return str(error) or type(error).__name__

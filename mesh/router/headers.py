"""How the proxy forwards the headers of a request and of its response (RFC 9110, 7.6)."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Final

from aiohttp import hdrs
from multidict import CIMultiDict
from yarl import URL

LINE_BYTES_MAX: Final = 64 << 10
"""The limit on a header and on the request line, as in vLLM. A single sign-on token may need 12 KiB."""
VIA: Final = f"1.1 kvmesh-{secrets.token_hex(4)}"
"""This process, in the header ``Via``."""
RANK: Final = "x-data-parallel-rank"
"""Selects a data-parallel rank of vLLM (``vllm/entrypoints/generate/base/serving.py``)."""
PREFILLER: Final = "x-prefiller-host-port"
SIDECAR_TARGETS: Final = (PREFILLER, "x-encoder-hosts-ports", "x-kv-cache-source-host-port")
"""llm-d's sidecar connects to the addresses in these, so no client may set them (llm-d-router at ebab68792,
``pkg/sidecar/proxy/chat_completions.go``)."""
_OF_CONNECTION: Final = frozenset(
    ("connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
     "transfer-encoding", "upgrade", "host", "content-length", "expect")
)  # fmt: skip
"""Hop-by-hop headers, and those that a proxy sets itself."""


def passed(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """The headers that a proxy passes on."""
    own = {name.strip().lower() for name in headers.get(hdrs.CONNECTION, "").split(",")} | _OF_CONNECTION
    return CIMultiDict((name, value) for name, value in headers.items() if name.lower() not in own)


def to_engine(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """The headers of a client's request, for an engine."""
    found = passed(headers)
    for name in SIDECAR_TARGETS:
        found.popall(name, None)
    found[hdrs.VIA] = ", ".join([*found.popall(hdrs.VIA, ()), VIA])
    return found


def from_engine(headers: Mapping[str, str], engine: str) -> CIMultiDict[str]:
    """The headers of an engine's response, for the client. `engine`: the engine's URL.

    A redirect to the engine's own address is made relative, so that the client stays with the router.
    """
    found = passed(headers)
    if hdrs.CONTENT_LENGTH in headers:
        found[hdrs.CONTENT_LENGTH] = headers[hdrs.CONTENT_LENGTH]
    if place := found.get(hdrs.LOCATION, ""):
        found[hdrs.LOCATION] = _without_engine(place, URL(engine))
    return found


def _without_engine(place: str, engine: URL) -> str:
    try:
        url = URL(place, encoded=True)
        is_own = url.absolute and (url.host, url.port) == (engine.host, engine.port)
    except ValueError:
        return place
    return url.raw_path_qs.removeprefix(engine.raw_path.rstrip("/")) if is_own else place

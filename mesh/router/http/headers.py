"""How the proxy forwards the headers of a request and of its response (RFC 9110, 7.6)."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Final

from aiohttp import hdrs
from multidict import CIMultiDict
from yarl import URL

LINE_BYTES_MAX: Final = 64 << 10
"""The size limit for one header line and for the request line, as in vLLM. A single sign-on token may need 12 KiB."""
VIA: Final = f"1.1 kvmesh-{secrets.token_hex(4)}"
"""The name of this process in the header ``Via``."""
RANK: Final = "x-data-parallel-rank"
"""Selects a data-parallel rank of vLLM (``vllm/entrypoints/generate/base/serving.py``)."""
PREFILLER: Final = "x-prefiller-host-port"
SIDECAR_TARGETS: Final = (PREFILLER, "x-encoder-hosts-ports", "x-kv-cache-source-host-port")
"""llm-d's sidecar connects to addresses in these headers, so no client may set them (llm-d-router at ebab68792,
``pkg/sidecar/proxy/chat_completions.go``)."""
_OF_CONNECTION: Final = frozenset(
    ("connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
     "transfer-encoding", "upgrade", "host", "content-length", "expect")
)  # fmt: skip
"""Hop-by-hop headers, and those that a proxy sets itself."""


def passed(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """The headers that a proxy passes on."""
    hop_by_hop = {name.strip().lower() for name in headers.get(hdrs.CONNECTION, "").split(",")} | _OF_CONNECTION
    return CIMultiDict((name, value) for name, value in headers.items() if name.lower() not in hop_by_hop)


def to_engine(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """The headers of a client's request, for an engine."""
    forwarded = passed(headers)
    for name in SIDECAR_TARGETS:
        forwarded.popall(name, None)
    forwarded[hdrs.VIA] = ", ".join([*forwarded.popall(hdrs.VIA, ()), VIA])
    return forwarded


def from_engine(headers: Mapping[str, str], engine: str) -> CIMultiDict[str]:
    """The headers of an engine's response, for the client. `engine`: the engine's URL.

    A redirect to the engine's own address is made relative, so that the client stays with the router.
    """
    forwarded = passed(headers)
    if hdrs.CONTENT_LENGTH in headers:
        forwarded[hdrs.CONTENT_LENGTH] = headers[hdrs.CONTENT_LENGTH]
    location = forwarded.get(hdrs.LOCATION, "")
    if location:
        forwarded[hdrs.LOCATION] = _without_engine(location, URL(engine))
    return forwarded


def _without_engine(location: str, engine: URL) -> str:
    try:
        url = URL(location, encoded=True)
        is_own = url.absolute and (url.host, url.port) == (engine.host, engine.port)
    except ValueError:
        return location

    if not is_own:
        return location
    return url.raw_path_qs.removeprefix(engine.raw_path.rstrip("/"))

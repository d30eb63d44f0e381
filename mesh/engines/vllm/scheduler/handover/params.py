"""Prefill/decode disaggregation, by the ``kv_transfer_params`` that proxies send for vLLM's NixlConnector.

    to the prefill engine    {"do_remote_decode": true}
    in its response          {"do_remote_prefill": true, "kvmesh_handover": {"tp": 1, "chains": [[tag, node, 7, 2]]}}
    to the decode engine     the parameters of that response

Our router sends the request to both engines at once. The decode engine gets the prefill node's name, and how long the
prefill may take to begin: ``{"kvmesh_handover": {"tp": 1, "node": "p", "wait_s": 10, "id": "…"}}``. The prefill engine
gets that id as ``kvmesh_handover_id``; behind other proxies it makes its own.

The prefill engine responds before its last chunks are saved, and holds their blocks until they are. Then it signals the
id to its agent, as the router does if the prefill fails. The decode engine waits for the chunks or for that signal
(`handover.wait`), and prefills the chunks that did not arrive.

Any client can send these fields. This is safe because they contain no address, block id or chunk key. They only name
members of the mesh, which are polled for the keys of the request's own prompt. Waits and held blocks are bounded.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.engines.vllm.scheduler.handover.wait import ExpectedChain
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.handover import FIELD, Chain, Handover, handover_in, parse_handover

log = logging.getLogger("vllm.kvmesh")


def tag_of(space: Namespace) -> str:
    """A tag by which an engine recognizes its namespace, and which reveals nothing about chunk keys to clients."""
    return hashlib.blake2b(space.digest, digest_size=8, person=b"kvmesh-handover").hexdigest()


def is_for_decoder(request: Any) -> bool:
    """Whether another engine will decode this request."""
    params = getattr(request, "kv_transfer_params", None)
    return isinstance(params, dict) and params.get("do_remote_decode") is True


def handover_of(request: Any) -> Handover | None:
    """The request's handover; None unless another engine prefills it."""
    return handover_in(getattr(request, "kv_transfer_params", None))


def log_unusable_handover(request: Any) -> None:
    """Log a message if a new request's handover parameters are invalid, or if its multimodal inputs are missing."""
    try:
        handover = parse_handover(getattr(request, "kv_transfer_params", None))
    except msgspec.ValidationError:
        warn_of_recompute(f"{FIELD} is invalid; the proxy must pass on the prefill engine's kv_transfer_params")
        return

    if handover is not None and handover.has_media and not request.mm_features:
        log.error(
            "request %.200r was prefilled with images, audio or video, and has reached this decode engine without "
            "them. Its placeholders are computed as text, so its response is wrong: the proxy must send the media to "
            "both engines",
            request.request_id,
        )


def warn_of_recompute(why: str) -> None:
    """Log why a handed-over prompt is computed again, once a minute for each reason."""
    _warn_once(why, int(time.monotonic() / 60))


@functools.lru_cache(8)
def _warn_once(why: str, _minute: int) -> None:
    log.warning("kvmesh cannot load the whole KV cache of a disaggregated prefill, and recomputes the rest: %s", why)


def chains_of(handover: Handover, sources: Sequence[HeadSlice], tail_chunks: int) -> list[Chain]:
    """For each of `sources`, the handover's record of which node saves it and how many chunks; empty if any source has
    none. If the router names the prefill node up front, the prefill is unfinished, so the whole prompt is expected."""
    if handover.node:
        return [Chain("", handover.node, len(source.keys), tail_chunks) for source in sources]

    by_space = {chain.space: chain for chain in handover.chains}
    chains = [by_space.get(tag_of(source.space)) for source in sources]
    if not all(chains):
        return []
    return [chain for chain in chains if chain is not None]


def expected_chain(chain: Chain, whole: HeadSlice, tail: HeadSlice | None) -> ExpectedChain:
    """Resolve the chunk counts in `chain` to this request's chunk keys, including the last key to wait for."""
    keys = list(whole.keys)
    if tail is not None:
        keys += tail.keys

    last = min(chain.saving, len(whole.keys))
    if chain.tail and len(keys) > len(whole.keys):
        last = min(len(whole.keys) + chain.tail, len(keys))
    return ExpectedChain(chain.node, keys, keys[last - 1] if last else None)

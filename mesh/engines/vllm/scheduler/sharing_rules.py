"""Decides which of vLLM's requests may use the mesh.

A chunk's key covers the tokens, the media, the LoRA adapter and the salt. A request whose KV cache depends on anything
else bypasses the mesh. That is not enough if vLLM's own block hashes omit that input too: the next plain request would
hit those blocks in vLLM's prefix cache, and we would save them under its keys. So such a request gets a salt, too.

``tests/mesh/engines/vllm/request_inputs.py`` classifies all that a request carries.
"""

from __future__ import annotations

import secrets
from typing import Any, Final

from kvmesh.engines.vllm import internals

POSITION_DELTA: Final = "mrope_position_delta"
"""A key in ``kv_transfer_params``. From vLLM 0.35 on it shifts all positions of an M-RoPE model's request without
media, if the engine also has another connector (`client_inputs`)."""
READ_ONLY: Final = "diffusion_read_only"
"""A key in ``extra_args``. A diffusion model ends such a request without the causal pass over its output."""

_PRIVATE_SALT: Final = secrets.token_hex(16)
"""A secret prefix of salts, so that no client can choose the same `cache_salt`."""


def isolate_if_unshareable(request: Any) -> bool:
    """Return whether a new request must bypass the mesh, and salt it if it could poison vLLM's own prefix cache. Call
    this before vLLM looks the request up in that cache."""
    difference = _difference_from_plain(request)
    if difference:
        internals.change_salt(request, f"{_PRIVATE_SALT} {difference} {request.cache_salt or ''}")
    return not is_shareable(request)


def is_shareable(request: Any) -> bool:
    """Whether a request may use the mesh. A resumable session may retract tokens, and prompt embeddings have no token
    ids to hash."""
    return not (request.resumable or request.prompt_embeds is not None or _difference_from_plain(request))


def _difference_from_plain(request: Any) -> str:
    """What makes the KV cache differ from a plain request's with the same block hashes; empty if nothing does."""
    extra_args = request.sampling_params.extra_args if request.sampling_params else None
    if extra_args and extra_args.get(READ_ONLY):
        return f"canvas {request.request_id}"

    params = getattr(request, "kv_transfer_params", None)
    delta = params.get(POSITION_DELTA) if isinstance(params, dict) else None
    if isinstance(delta, (int, float)) and delta and not request.mm_features:
        return str(delta)
    return ""

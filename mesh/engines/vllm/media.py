"""Makes vLLM's multimodal hashes equal on all nodes that have the same model, and marks those that clients choose.

vLLM hashes an image's content together with the model's path, as it was typed. So nodes that have the model in
different folders would not share a prompt with an image. The path is replaced by a digest of the folder: the
processor's files, and the first and last 64 KiB of each weight file. The weights distinguish fine-tuned
models, since vLLM may also use the hashes for an encoder cache that several models share.

vLLM trusts a client's ``uuid``, and its ``mm_hashes`` at ``/inference/v1/generate``, instead of hashing the content.
Such an identifier gets a mark, by which the connectors keep it within one engine. The mark is set before vLLM's own
caches see the identifier: otherwise they could serve a client's data for the hash of other content, and the result
would be saved under that content's keys.

Runs in vLLM's API server.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.patching import wrap
from kvmesh.engines.weights import local_model_path, processor_fingerprint, weight_files

_END_BYTES = 1 << 16
NAMED_BY_CLIENT: Final = "named by the client: "
"""The prefix of identifiers that a client has chosen, and that are not content hashes."""
_HAS_CLIENT_FEATURES: Final = "kvmesh_has_client_features"
"""A key in an engine input whose client has sent the media's hashes, placeholders and tensors."""


def name_media() -> None:
    """Patch how vLLM identifies multimodal inputs in this process. Call this once."""
    internals.wrap_media_hashes(model_content, NAMED_BY_CLIENT)
    wrap("vllm.multimodal.hasher:MultiModalHasher", "hash_kwargs", _keep_mark)
    wrap("vllm.entrypoints.scale_out.token_in_token_out.serving", "mm_input", _note_client_features)
    wrap("vllm.v1.engine.input_processor:InputProcessor", "process_inputs", _mark_client_features)


def _keep_mark(hash_kwargs: Callable[..., str], *args: Any, **factors: Any) -> str:
    """Some models hash an identifier again, with their own options."""
    digest = hash_kwargs(*args, **factors)
    is_marked = any(isinstance(factor, str) and NAMED_BY_CLIENT in factor for factor in factors.values())
    return _marked(digest) if is_marked else digest


def _note_client_features(mm_input: Callable[..., dict[str, Any]], *args: Any, **kwargs: Any) -> dict[str, Any]:
    return mm_input(*args, **kwargs) | {_HAS_CLIENT_FEATURES: True}


def _mark_client_features(
    process: Callable[..., Any], processor: Any, request_id: str, prompt: Any, *args: Any, **kwargs: Any
) -> Any:
    request = process(processor, request_id, prompt, *args, **kwargs)
    if not (isinstance(prompt, dict) and prompt.get(_HAS_CLIENT_FEATURES)):
        return request

    for feature in request.mm_features or ():
        feature.identifier = _marked(feature.identifier)
        # Before 0.35, vLLM puts the client's tensors into its processor cache. Later releases only read that cache.
        if not hasattr(feature, "skip_mm_cache"):
            feature.mm_hash = _marked(feature.mm_hash)
    return request


def _marked(name: str) -> str:
    return name if name.startswith(NAMED_BY_CLIENT) else f"{NAMED_BY_CLIENT}{name}"


def model_content(model: str) -> str:
    """A digest of the model's files. `model` is a local path or a Hugging Face Hub name."""
    try:
        return _content(model)
    except OSError:
        # On a first start, vLLM hashes a dummy image before it has downloaded the weights. This result is not memoized.
        return Path(model).name


@cache
def _content(model: str) -> str:
    digest = hashlib.blake2b(digest_size=16, person=b"kvmesh-media")
    path = local_model_path(model)
    digest.update(processor_fingerprint(path).encode())
    for ends in sorted(map(_ends, weight_files(path))):
        digest.update(ends)
    return digest.hexdigest()


def _ends(path: Path) -> bytes:
    with path.open("rb") as file:
        start = file.read(_END_BYTES)
        file.seek(max(0, path.stat().st_size - _END_BYTES))
        return start + file.read()

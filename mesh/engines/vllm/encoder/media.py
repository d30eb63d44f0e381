"""Makes vLLM's multimodal hashes equal on all nodes that have the same model.

vLLM hashes an image's content together with the model's path, as it was typed. So nodes that have the model in
different folders would not share a prompt with an image. The path is replaced by a digest of the folder: the
processor's files, and the first and last 64 KiB of each weight file. The weights distinguish fine-tuned
models, since vLLM may also use the hashes for an encoder cache that several models share.

Runs in vLLM's API server.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path
from typing import Final

from kvmesh.engines.vllm import internals
from kvmesh.engines.weights import local_model_path, processor_fingerprint, weight_files

_END_BYTES = 1 << 16
NAMED_BY_CLIENT: Final = "named by the client: "
"""The prefix of identifiers that a client has chosen, and that are not content hashes."""


def name_models_by_content() -> None:
    """Patch vLLM in this process so that multimodal hashes depend on the model's files instead of its path."""
    internals.wrap_media_hashes(model_content, NAMED_BY_CLIENT)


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

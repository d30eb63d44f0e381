"""Fingerprints a model's weights by the content of their files, which is the default revision of a served model.

Two nodes may share a cache only if their weights are equal to the last byte, whatever their folders are called. So all
bytes of the files that the engine loads count. Right after an engine has read them they are in the page cache, at
several GB/s. For a large model that still takes minutes, so `RevisionReader` has a thread for it, and a host caches the
digest of each file (`kvmesh.engines.digest_cache`).
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import xxhash

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.base.file_status import exists, is_file, matching
from kvmesh.engines.digest_cache import cached_digest
from kvmesh.engines.loaded_files import FilesChangedError
from kvmesh.engines.notices import Notices

WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
"""The suffixes of weight files."""
_NOT_WEIGHTS = ("training_args.bin", "optimizer.pt", "scheduler.pt", "tokenizer.bin")
MISTRAL_FILES = "consolidated*.safetensors"
SUBFOLDERS = ("flashindexer", "transformer", "vision_encoder", "whisper-large-v3")
"""Some models, such as Kimi Audio, load further weights from these."""
_ADAPTER_CONFIG = "adapter_config.json"
_PATTERNS = {
    "mistral": MISTRAL_FILES,
    "npcache": "*.bin",
    "pt": "*.pt",
    "runai_streamer_sharded": "*.safetensors",
    "sharded_state": "*.safetensors",
}
"""The files that these load formats read, whatever else the folder has (``model_loader/`` in vLLM and SGLang)."""
_GGUF_PART = re.compile(r"-\d+(-of-\d+\.gguf)$")
_USE_MODELSCOPE = ("VLLM_USE_MODELSCOPE", "SGLANG_USE_MODELSCOPE")
_READ_BYTES = 16 << 20
_NOT_CONTENT = frozenset(
    {
        "_name_or_path", "_model_name_or_path", "base_model_name_or_path", "_commit_hash", "transformers_version",
        "architectures", "dtype", "torch_dtype", "use_cache", "return_dict", "output_attentions",
        "output_hidden_states", "id2label", "label2id", "problem_type", "chunk_size_feed_forward", "bos_token_id",
        "eos_token_id", "pad_token_id", "initializer_range",
        "auto_map",  # holds only file names; what matters is the files' content
    }
)  # fmt: skip
"""Model config fields that do not affect the KV cache. Every other field is part of the fingerprint: an irrelevant one
may cost cache hits, but never correctness."""


class RevisionReader[T]:
    """Identifies an engine's weights in a background thread. Until that is done, `value` is None."""

    def __init__(self, read: T | Callable[[], T], unnamed: Callable[[str], T], notices: Notices, config: str) -> None:
        """`read`: the value itself, or a function that reads it. A function runs in the background.
        `unnamed`: the fallback if reading fails: builds the value from a random revision that no other engine has.
        `config`: the name of the configuration in which a user can set a revision, for the warning message."""
        self.value: T | None = None
        self._unnamed = unnamed
        self._notices = notices
        self._config = config

        if callable(read):
            threading.Thread(target=self._run, args=(read,), name="kvmesh-weights", daemon=True).start()
        else:
            self.value = read

    def _run(self, read: Callable[[], T]) -> None:
        began_s = time.monotonic()
        try:
            self.value = read()
            self._notices.log.info("kvmesh has read the weights in %.1f s", time.monotonic() - began_s)
        except UnsupportedModelError as error:
            self._notices.refuse(str(error))
        except Exception as error:  # noqa: BLE001 - the exception type depends on the model's source
            # Use a random revision: no other engine is known to have the same weights.
            self.value = self._unnamed(f"unknown {uuid.uuid4().hex}")
            remedy = f'set "revision" in {self._config}, to the same value on all nodes'
            self._notices.warn(
                f"kvmesh cannot identify the weights ({error}), so it shares this engine's KV cache with no other "
                "engine",
                "restart the engine" if isinstance(error, FilesChangedError) else remedy,
            )


def weights_fingerprint(path: Path, load_format: str = "hf") -> str:
    """A content hash (32 hex digits) of the weights in the file or folder `path`.

    Raises `OSError` if they cannot be read, and `FileNotFoundError` if there are none.
    """
    files = weight_files(path, load_format)
    digest = hashlib.blake2b(digest_size=16, person=b"kvmesh-files")
    # Only the content counts: the same weights may be in model.safetensors here and in weights.safetensors there.
    for content in sorted(map(_file_digest, files)):
        digest.update(content.encode() + b"\n")
    return digest.hexdigest()


def weight_files(path: Path, load_format: str = "hf") -> list[Path]:
    """The files in `path` that an engine loads with this ``--load-format``: usually those in the index.

    Other files hold duplicates, or an earlier checkpoint. Raises `OSError`, and `FileNotFoundError` if there
    are none.
    """
    if is_file(path):
        return _gguf_files(path) if path.suffix == ".gguf" else [path]
    if load_format == "gguf":
        raise FileNotFoundError(f"{path} is not a GGUF file")

    if load_format in _PATTERNS:
        files = [file for file in path.glob(_PATTERNS[load_format]) if file.name not in _NOT_WEIGHTS]
    else:
        parts = (file for name in SUBFOLDERS for file in matching(path / name, "*.safetensors"))
        files = list({*_hugging_face_files(path), *parts})

    if not files:
        raise FileNotFoundError(f"there are no weight files in {path}")
    return files


def _gguf_files(path: Path) -> list[Path]:
    """All parts of a GGUF model, of which the first may hold only metadata, and any multimodal projector beside it."""
    name = _GGUF_PART.sub(r"\1", path.name)
    beside = matching(path.parent, "*.gguf")
    return list({path, *(file for file in beside if _GGUF_PART.sub(r"\1", file.name) == name or "mmproj" in file.name)})


def _hugging_face_files(path: Path) -> list[Path]:
    files = [file for file in path.iterdir() if file.suffix in WEIGHTS and file.name not in _NOT_WEIGHTS]
    safetensors = [file for file in files if file.suffix == ".safetensors"]
    if not safetensors:
        return files

    index = path / "model.safetensors.index.json"
    if exists(index):
        return [path / name for name in _indexed(index)]

    # consolidated.safetensors is a copy in Mistral's own format, and counts only if it is alone.
    return [file for file in safetensors if file.name != "consolidated.safetensors"] or safetensors


def processor_fingerprint(path: Path) -> str:
    """A hash (16 hex digits) of the image and audio processor configs in a model's folder. Raises `OSError`."""
    digest = hashlib.blake2b(digest_size=8, person=b"kvmesh-processor")
    for file in processor_files(path):
        digest.update(f"{file.name} {_file_digest(file)}\n".encode())
    return digest.hexdigest()


def processor_files(path: Path) -> list[Path]:
    """The files of `processor_fingerprint`."""
    return sorted(matching(path, "*processor_config.json"))


def adapter_fingerprint(path: Path) -> str:
    """The fingerprint of the LoRA adapter in the folder `path`. Includes its config, which scales the weights.

    Raises `OSError`, and `ValueError` if the configuration is not JSON.
    """
    config = json.loads((path / _ADAPTER_CONFIG).read_text())
    return f"{weights_fingerprint(path)}-{config_fingerprint(config)}"


def adapter_files(path: Path) -> list[Path]:
    """The files of `adapter_fingerprint`. Raises `OSError`."""
    return [path / _ADAPTER_CONFIG, *weight_files(path)]


def files_version(path: Path) -> tuple[Any, ...]:
    """A value that changes when a file in the folder `path` is replaced or written. Reads no file."""
    versions = []
    for file in sorted(path.iterdir()):
        status = file.stat()
        versions.append((file.name, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return tuple(versions)


def local_model_path(name: str, revision: str | None = None, cache: str | None = None) -> Path:
    """The files of a model or an adapter: `name` itself if it is a path, else its folder in the cache of the Hub, or of
    ModelScope if the engine was told to use that.

    Raises `OSError`. An engine downloads only the files that it needs. huggingface_hub 2 then calls the folder
    incomplete, but its error has the path.
    """
    path = Path(name)
    if exists(path):
        return path

    # The engine downloaded the model with the same package, so the package is installed and its cache has the files.
    if any(os.environ.get(variable, "").lower() in ("1", "true") for variable in _USE_MODELSCOPE):
        from modelscope.hub.snapshot_download import snapshot_download
    else:
        from huggingface_hub import snapshot_download

    try:
        return Path(snapshot_download(name, revision=revision, cache_dir=cache, local_files_only=True))
    except Exception as error:  # noqa: BLE001 - the exception type depends on what is wrong with the name
        folder = getattr(error, "snapshot_path", None)
        if folder is not None:
            return Path(folder)
        raise FileNotFoundError(f"the files of {name} were not found ({error})") from None


def config_fingerprint(config: Mapping[str, Any]) -> str:
    """A hash (16 hex digits) of all model config fields that may affect the KV cache."""
    return hashlib.blake2b(config_content(config).encode(), digest_size=8, person=b"kvmesh-config").hexdigest()


def config_content(config: Mapping[str, Any]) -> str:
    """Canonical JSON of all model config fields that may affect the KV cache."""
    return json.dumps(_content(config), sort_keys=True, default=str)


def _indexed(index: Path) -> set[str]:
    """The weight file names listed in a safetensors index. Raises `OSError`."""
    try:
        return set(json.loads(index.read_bytes())["weight_map"].values())
    except (ValueError, LookupError, TypeError, AttributeError):
        raise FileNotFoundError(f"{index} is not an index of weight files") from None


def _file_digest(path: Path) -> str:
    with path.open("rb", buffering=0) as file:
        return cached_digest(file.fileno(), lambda: _read_digest(file))


def _read_digest(file: BinaryIO) -> str:
    """Hash a file. Hosts cache the result, so another hash function needs a new entry version in `digest_cache`."""
    digest = xxhash.xxh3_128()
    while data := file.read(_READ_BYTES):
        digest.update(data)
    return digest.hexdigest()


def _content(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _content(item) for key, item in value.items() if key not in _NOT_CONTENT}
    if isinstance(value, (list, tuple)):
        return [_content(item) for item in value]
    return value

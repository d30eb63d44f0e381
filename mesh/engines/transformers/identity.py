"""Makes the namespace of a transformers model's cache, and notices when it has to change.

Anything that affects the KV cache must change the namespace. So a model shares its cache only if it can be identified:

- *Weights* are compared by their bytes, since PyTorch does not notice every way to write them (`parameter.data`, numpy,
  a broadcast of new weights). This reads them once, as a forward pass does: while chunks are loaded, and again before
  chunks are published.
- *Code* is known if it is part of transformers or PyTorch: see `known_code`. With other code the user must set a
  `revision`, which stands for code and weights. If the model is changed after that, it is not shared. Its weights are
  not read then: only the writes that PyTorch counts are noticed, such as an optimizer's step or `load_state_dict`.
- *Configuration and settings* always count, also beside a `revision`.

The attention implementation (eager, sdpa, flash) and the kernels that transformers loads are *not* part of the
namespace. They change only the rounding, as the hardware does. An exception are models that cap the attention's logits
(Gemma 2), since sdpa leaves that out. Runs in the caller's thread.
"""

from __future__ import annotations

import hashlib
import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import torch
import xxhash

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.transformers.compat import RELEASE
from kvmesh.engines.transformers.geometry import CacheGeometry, inspect_model
from kvmesh.engines.transformers.known_code import attention_of, replaced_functions, unknown_part
from kvmesh.engines.weights import config_content
from kvmesh.keys.namespace import Namespace

log = logging.getLogger("kvmesh.engines.transformers")

_NO_SETTINGS = ("_", "training", "gradient_checkpointing")
"""The name prefixes of a module's numeric attributes that do not affect its output in evaluation mode."""
_SUM_WORDS = 1024
"""The width of the table whose rows and columns `_sums` adds up."""


class ModelIdentity:
    """Tracks the namespace and the geometry of a model's KV cache, and updates them when the model changes.

    `revision`: the user's name for the weights and code, or None to fingerprint them.

    Raises `UnsupportedModelError` if the model's cache cannot be shared.
    """

    def __init__(self, model: Any, *, name: str | None, revision: str | None, tenant: str, chunk_tokens: int) -> None:
        self._model = model
        self._name = default_name(model) if name is None else name
        self._revision = revision
        self._tenant = tenant
        self._chunk_tokens = chunk_tokens
        self._form = form_of(model)
        self._writes = _writes_of(model)
        self._unsupported: str | None = None
        self._weights: Any = None
        self._has_warned = False
        self.geometry: CacheGeometry
        self.space: Namespace
        self.states: Namespace | None
        """The namespace of recurrent states; None if the model has none."""
        self._inspect()

    def unsupported_reason(self) -> str | None:
        """Why the model's cache cannot be shared in its present state; None if it can. This does not read the
        weights."""
        reason = unknown_part(self._model, named=self._revision is not None)
        if reason:
            return reason

        form = form_of(self._model)
        if self._revision is not None and (form != self._form or self._was_written()):
            return "the model was changed after its revision was set: create a MeshModel with a new revision"
        if form != self._form:
            self._unsupported = None
            try:
                self._inspect()
            except UnsupportedModelError as error:
                self._unsupported = str(error)
            self._form = form
        return self._unsupported

    def current_space(self) -> Namespace:
        """The namespace of the model as it is now, or its last one while it cannot be shared."""
        if self.unsupported_reason() is None:
            self.update_if_weights_changed()
        return self.space

    def update_if_weights_changed(self) -> bool:
        """Whether the weights have changed since the namespace was made. Without a revision, makes a new one then."""
        if self._revision is not None:
            return self._was_written()
        if self._weights == weights_digest(self._model):
            return False
        log.info("the weights of %s changed, so its KV cache gets a new namespace", self._name)
        self._make_space()
        return True

    def _was_written(self) -> bool:
        return self._writes != _writes_of(self._model)

    def _inspect(self) -> None:
        self.geometry = inspect_model(self._model)
        self._make_space()

    def _warn_on_gpu(self) -> None:
        if self._has_warned or all(weight.device.type == "cpu" for weight in self._model.parameters()):
            return

        self._has_warned = True
        log.warning(
            "each request checksums all weights of %s, which on a GPU launches more kernels than a prefill: if the "
            'weights do not change, pass revision="NAME" to MeshModel',
            self._name,
        )

    def _make_space(self) -> None:
        if self._revision is None:
            self._weights = weights_digest(self._model)  # first, so that changes during the next line are noticed later
            revision = fingerprint(self._model)
            self._warn_on_gpu()
        else:
            revision = f"{self._revision}-{settings_fingerprint(self._model)}"

        geometry = self.geometry
        self.space = Namespace(
            model=self._name,
            revision=revision,
            dtype=str(geometry.dtype).removeprefix("torch."),
            layers=geometry.layers,
            kv_heads=geometry.kv_heads,
            head_dim=geometry.head_dim,
            chunk_tokens=self._chunk_tokens,
            tenant=self._tenant,
        )

        if geometry.states:
            self.states = replace(self.space, layout="torch states", tensors=geometry.states)
        else:
            self.states = None


def default_name(model: Any) -> str:
    """A readable name, e.g. ``llama-135M``. It does not contain the path, which differs between machines."""
    return f"{model.config.model_type}-{round(model.num_parameters() / 1e6)}M"


def form_of(model: Any) -> Any:
    """A snapshot of everything in a model except its weights, for detecting changes: configuration, modules with their
    settings, monkey-patched functions, dtypes and devices."""
    tensors = {(type(tensor), tensor.dtype, tensor.device) for tensor in model.parameters()}
    return _config_text(model), tensors, _modules(model), replaced_functions(model)


def _config_text(model: Any) -> str:
    config = model.config.get_text_config(decoder=True)
    content = config_content(model.config.to_dict())
    if getattr(config, "attn_logit_softcapping", None):
        return f"{content} {attention_of(model)}"
    return content


def _modules(model: Any) -> list[tuple[str, type, Any, list[tuple[str, Any]]]]:
    """The class, the forward() and the settings of each module. A forward() can be replaced."""
    return [
        (name, type(module), vars(module).get("forward", type(module).forward), _settings(module))
        for name, module in model.named_modules()
    ]


def _settings(module: Any) -> list[tuple[str, Any]]:
    numbers = (item for item in vars(module).items() if type(item[1]) in (int, float, bool))
    return [item for item in numbers if not item[0].startswith(_NO_SETTINGS)]


# --- the weights ---
def _writes_of(model: Any) -> list[tuple[int, int]]:
    """Changes when a parameter is replaced, or written in a way that PyTorch counts. It launches no kernel."""
    return [
        (id(weight), 0 if weight.is_inference() else weight._version)  # noqa: SLF001 - no public API
        for weight in model.parameters()
    ]


def fingerprint(model: Any) -> str:
    """A 32-digit hex hash of the code, the settings and all bytes of the weights of `model`.

    All bytes count, since a merged adapter changes few of them. Names of folders do not count.
    """
    digest = hashlib.blake2b(digest_size=16, person=b"kvmesh-weights")
    digest.update(_settings_text(model).encode())
    for name, kind, _, _ in _modules(model):
        digest.update(f"{name} {kind.__module__}.{kind.__qualname__}\n".encode())

    weights = model.state_dict()
    computed = {name: _rounded(tensor) for name, tensor in model.named_buffers() if name not in weights}
    seen: dict[tuple[Any, ...], str] = {}
    for name, tensor in sorted((weights | computed).items()):
        identity = (tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride())
        if identity not in seen:
            seen[identity] = _digest(tensor.detach().cpu())
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)} {seen[identity]}\n".encode())
    return digest.hexdigest()


def settings_fingerprint(model: Any) -> str:
    """A 16-digit hex hash of what a user-set revision does not cover: the configuration, the settings, and the buffers
    that the model computes from them."""
    digest = hashlib.blake2b(_settings_text(model).encode(), digest_size=8, person=b"kvmesh-settings")
    for name, module in model.named_modules():
        for buffer in sorted(vars(module)["_non_persistent_buffers_set"]):  # all other buffers are weights
            tensor = getattr(module, buffer)
            if tensor is not None:
                digest.update(f"{name}.{buffer} {_digest(_rounded(tensor).cpu())}\n".encode())
    return digest.hexdigest()


def _settings_text(model: Any) -> str:
    modules = "\n".join(f"{name} {sorted(settings)}" for name, _, _, settings in _modules(model))
    return f"transformers {RELEASE}\n{_config_text(model)}\n{modules}\n"


def weights_digest(model: Any) -> tuple[Any, ...]:
    """A value that changes with any byte of the weights, however it was written.

    It reads the weights where they are: on a CPU with all threads, at the speed of memory.
    """
    tensors = [*model.parameters(), *model.buffers()]
    sums = [_sums(tensor) for tensor in tensors if tensor.device.type != "cpu"]  # computed while the others are read
    with ThreadPoolExecutor(torch.get_num_threads()) as threads:
        digests = tuple(threads.map(_digest, (tensor for tensor in tensors if tensor.device.type == "cpu")))

    if not sums:
        return digests, []
    return digests, torch.stack([pair.to(sums[0].device) for pair in sums]).tolist()


def _rounded(tensor: torch.Tensor) -> torch.Tensor:
    """Round a buffer that the model computes itself, such as the frequencies of RoPE.

    Rounding differences between hardware must not change the fingerprint, but a cast to 16 bits must.
    """
    if not tensor.is_floating_point():
        return tensor
    mantissa, exponent = torch.frexp(tensor.detach().cpu().double())
    return torch.ldexp((mantissa * 1024).round(), exponent)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        raise UnsupportedModelError(
            f"the bytes of a weight ({type(tensor).__name__}) cannot be read, so the model has no fingerprint: "
            "identify its weights with revision=..."
        )
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def _digest(tensor: torch.Tensor) -> str:
    data: Any = _bytes(tensor).numpy()
    return xxhash.xxh3_128_hexdigest(data)


def _sums(tensor: torch.Tensor) -> torch.Tensor:
    """A cheap checksum of a tensor, computed on its accelerator: two sums over its bytes, viewed as an int64 matrix.

    One combines the row sums, the other the column sums. Each is weighted by its index, to detect swapped elements.
    """
    data = _bytes(tensor)
    if len(data) % 8 or data.storage_offset() % 8:
        data = torch.nn.functional.pad(data, (0, -len(data) % 8))

    words = data.view(torch.int64)
    whole = len(words) // _SUM_WORDS * _SUM_WORDS
    rows = words[:whole].view(whole // _SUM_WORDS, _SUM_WORDS)
    rest = words[whole:]
    return torch.stack([_weighted(rows.sum(1)) + _weighted(rest), _weighted(rows.sum(0)) - _weighted(rest)])


def _weighted(numbers: torch.Tensor) -> torch.Tensor:
    return (numbers * (2 * torch.arange(len(numbers), device=numbers.device) + 1)).sum()

"""Shares the multimodal encoder outputs (images, videos) of vision-language models.

`generate()` takes such outputs in place of the pixels. So a call looks for them in the mesh first, and runs the encoder
only on a miss. An output is keyed by a hash of all bytes of the encoder's inputs, so it never matches
a different image. All images of one call are cached together, as one output.

An output is a few tensors, stored as one safetensors file in chunks of a fixed size. Runs in the caller's thread."""

from __future__ import annotations

import inspect
import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, Final

import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.transformers.compat import ModelOutput
from kvmesh.keys.namespace import Namespace, TensorSpec

MODALITIES: Final = ("image", "video")
PIECE_BYTES: Final = 256 * 1024
PIECES_MAX: Final = 256
OUTPUT_DEADLINE_S: Final = 1.0
_ARGUMENT: Final = "mm_encoder_outputs"
_LENGTH_BYTES: Final = 8
_UNUSED: Final = ("last_hidden_state", "hidden_states", "attentions")
"""Fields that no model reads if there is a `pooler_output`."""

log = logging.getLogger("kvmesh.engines.transformers")


@dataclass
class EncoderOutput(ModelOutput):
    """The fields of an encoder's output that models use. Each is a tensor, or a list with an entry per image."""

    pooler_output: Any = None
    deepstack_features: Any = None
    visual_indicator_features: Any = None


class EncoderOutputs:
    """The encoder outputs of one call of `generate()`."""

    def __init__(self, model: Any, link: AgentLink, space: Namespace) -> None:
        self._model = model
        self._link = link
        self._space = replace(space, layout="torch encoder", tensors={"file": TensorSpec("uint8", (PIECE_BYTES,))})
        self._new: dict[bytes, Any] = {}
        self.reused = 0
        """How many outputs were loaded from the mesh."""

    @torch.no_grad()
    def encode(self, kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return `kwargs` with the pixel inputs replaced by encoder outputs, loaded from the mesh or computed."""
        outputs = {}
        rest = dict(kwargs)
        for modality, inputs in _encoder_inputs(self._model, kwargs):
            name = _name(modality, inputs)
            output = None if name is None else self._load(name)
            if output is None:
                output = getattr(self._model.base_model, f"get_{modality}_features")(**inputs, return_dict=True)
                if name is not None:
                    self._new[name] = copy(output)  # with beams, generate() expands the original in place
            else:
                self.reused += 1

            outputs[modality] = output
            for argument in inputs:
                if _is_pixels(argument):
                    del rest[argument]

        if outputs:
            rest[_ARGUMENT] = outputs
        return rest

    def publish(self) -> None:
        """Store the outputs that were computed. This comes after generation, so it delays no token."""
        for name, output in self._new.items():
            file = _to_file(output)
            if file is None or len(file) > PIECES_MAX * PIECE_BYTES:
                continue

            padded = torch.zeros(-(-len(file) // PIECE_BYTES) * PIECE_BYTES, dtype=torch.uint8)
            padded[: len(file)] = torch.frombuffer(file, dtype=torch.uint8)
            pieces = torch.split(padded, PIECE_BYTES)
            try:
                with self._link.use() as mesh:
                    mesh.put(self._space, dict(zip(self._chain(name, len(pieces)), pieces, strict=True)))
            except KVMeshError as error:
                log.debug("a multimodal encoder output was not saved: %s", error)

    # --- internals -------------------------------------------------------------------------------------------------
    def _load(self, name: bytes) -> EncoderOutput | None:
        try:
            with self._link.use() as mesh:
                chain = self._chain(name, PIECES_MAX)
                count = mesh.lookup(self._space, chain, deadline_s=OUTPUT_DEADLINE_S).chunks
                if not count:
                    return None
                with mesh.get(self._space, chain[:count], deadline_s=OUTPUT_DEADLINE_S) as hit:
                    file = b"".join(piece.numpy().tobytes() for piece in hit if isinstance(piece, torch.Tensor))
        except KVMeshError as error:
            log.debug("recomputing a multimodal encoder output: %s", error)
            return None
        return _from_file(file, self._model.device)

    def _chain(self, name: bytes, pieces: int) -> list[bytes]:
        return [self._space.key_of(name + number.to_bytes(4)) for number in range(pieces)]


def takes_media(model: Any, kwargs: Mapping[str, Any]) -> bool:
    """Whether the call has images or videos, and the model accepts precomputed encoder outputs instead of them."""
    return (
        kwargs.get(_ARGUMENT) is None
        and _ARGUMENT in inspect.signature(model.forward).parameters
        and not torch.is_autocast_enabled(model.device.type)
        and any(True for _ in _encoder_inputs(model, kwargs))
    )


def _encoder_inputs(model: Any, kwargs: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield (modality, encoder arguments) for each encoder that the call needs, selected as `generate()` does."""
    for modality in MODALITIES:
        encode = getattr(model.base_model, f"get_{modality}_features", None)
        if modality not in model.input_modalities or encode is None:
            continue
        taken = [name for name in inspect.signature(encode).parameters if kwargs.get(name) is not None]
        if any(map(_is_pixels, taken)):
            yield modality, {name: kwargs[name] for name in taken}


def _is_pixels(argument: str) -> bool:
    return argument in ("pixel_values", "pixel_values_images", "pixel_values_videos", "image_patches")


def _name(modality: str, inputs: Mapping[str, Any]) -> bytes | None:
    """A digest of all inputs. None if one is neither a tensor nor a plain value."""
    digest = blake2b(modality.encode(), digest_size=32, person=b"kvmesh-encoder")
    for name, value in sorted(inputs.items()):
        if isinstance(value, torch.Tensor):
            digest.update(f"\n{name} {value.dtype} {list(value.shape)}\n".encode())
            digest.update(value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data)
        elif isinstance(value, (bool, int, float, str)):
            digest.update(f"\n{name} {value!r}\n".encode())
        else:
            return None
    return digest.digest()


# --- an output as bytes ----------------------------------------------------------------------------------------------
def _to_file(output: Any) -> bytearray | None:
    """Serialize `output` as a length-prefixed safetensors file. None if `EncoderOutput` cannot represent it."""
    from safetensors.torch import save

    if getattr(output, "pooler_output", None) is None:
        return None

    tensors: dict[str, torch.Tensor] = {}
    for name, value in output.items():
        if name in _UNUSED:
            continue
        if name not in EncoderOutput.__dataclass_fields__:
            return None
        tensors |= _flat(name, value)

    file = save(tensors)
    return bytearray(len(file).to_bytes(_LENGTH_BYTES) + file)


def _from_file(file: bytes, device: torch.device) -> EncoderOutput | None:
    """Deserialize an output written by `_to_file`. None if `file` is truncated."""
    from safetensors.torch import load

    end = _LENGTH_BYTES + int.from_bytes(file[:_LENGTH_BYTES])
    if end > len(file):
        return None
    fields: Any = _nested({name: tensor.to(device) for name, tensor in load(file[_LENGTH_BYTES:end]).items()})
    return EncoderOutput(**fields)


def _flat(name: str, value: Any) -> dict[str, torch.Tensor]:
    """Flatten nested lists of tensors into a dict with keys such as ``pooler_output.0``."""
    if isinstance(value, torch.Tensor):
        return {name: value.detach().cpu().clone(memory_format=torch.contiguous_format)}

    tensors: dict[str, torch.Tensor] = {}
    for number, item in enumerate(value):
        tensors |= _flat(f"{name}.{number}", item)
    return tensors


def _nested(tensors: Mapping[str, torch.Tensor]) -> Any:
    """The inverse of `_flat`: rebuild the nested dicts and lists from the dotted keys."""
    if "" in tensors:
        return tensors[""]

    groups: defaultdict[str, dict[str, torch.Tensor]] = defaultdict(dict)
    for name, tensor in tensors.items():
        first, _, rest = name.partition(".")
        groups[first][rest] = tensor

    if next(iter(groups)).isdigit():
        return [_nested(groups[name]) for name in sorted(groups, key=int)]
    return {name: _nested(group) for name, group in groups.items()}

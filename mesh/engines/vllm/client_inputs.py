"""Keeps vLLM from accepting more from its clients because kvmesh's connectors are set.

vLLM takes an engine with a connector for the decode instance of a trusted proxy. The functions that do so are shown the
configuration without kvmesh's connectors. Other connectors, and the user's own flags, keep their effect.

| with a connector, vLLM would let a client | since | by which the client could |
|---|---|---|
| send precomputed embeddings, as with ``--enable-mm-embeds`` | 0.32 | end the engine, with a wrong shape |
| have a rejected request added to the scheduler | 0.32 | end the engine, with the id of an open request |
| set ``mrope_position_delta`` in ``kv_transfer_params`` | 0.35 | move positions beyond the rotary table |
| set ``prompt_token_ids`` there | 0.36 | skip the chat template |

``tests/mesh/engines/vllm/connector_places.py`` classifies every place where vLLM asks whether it has a connector.

A handover that has lost its media on the way is refused here too, since only the API server can return an error.
"""

from __future__ import annotations

import copy
import functools
import sys
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, Final

from kvmesh.engines.vllm.patching import wrap

KV_CONNECTOR: Final = "MeshConnector"
ENCODER_CONNECTOR: Final = "MeshEncoderConnector"


@functools.cache
def watch_configs() -> None:
    """Patch `VllmConfig`. It turns on embeddings before it imports any connector, so only a plugin is early enough."""
    wrap("vllm.config.vllm:VllmConfig", "_resolve_mm_embedding_inputs", _resolve_embedding_inputs)


@functools.cache
def restrict_requests() -> None:
    """Patch the functions that handle requests, in a process whose engine has one of kvmesh's connectors."""
    from kvmesh.engines.vllm.media import name_media  # not at the top: every vLLM imports this module

    name_media()
    wrap("vllm.v1.engine.async_llm:AsyncLLM", "notify_kv_transfer_request_rejected", _notify_of_rejection)
    wrap("vllm.renderers.online_renderer", "_has_prompt_token_id_reuse_connector", _reuses_token_ids)
    wrap("vllm.v1.engine.input_processor:InputProcessor", "process_inputs", _refuse_handover_without_media)

    # The GPU worker imports this function by name. Its module stays out of processes that do not need it.
    wrap("vllm.distributed.kv_transfer.kv_connector.utils", "get_transferred_mrope_position_delta", _position_delta)
    if "vllm.v1.worker.gpu.model_states.default" in sys.modules:
        wrap("vllm.v1.worker.gpu.model_states.default", "get_transferred_mrope_position_delta", _position_delta)


def check_plugin(config: Any) -> None:
    """Raise `ValueError` if vLLM accepts embeddings only for kvmesh's sake, because `watch_configs` has not run."""
    media = getattr(config.model_config, "multimodal_config", None)
    if not getattr(media, "allow_missing_mm_embeddings", False):
        return

    plain = without_mesh(config)
    if plain.kv_transfer_config is None and plain.ec_transfer_config is None:
        raise ValueError(
            "vLLM has not loaded kvmesh's plugin, so any client could end this multimodal engine with image_embeds: "
            "install kvmesh with pip in vLLM's environment, and if VLLM_PLUGINS is set, add kvmesh to it"
        )


def without_mesh(config: Any) -> Any:
    """A shallow copy of a `VllmConfig`, as it would be if the user had not set kvmesh's connectors."""
    plain = copy.copy(config)
    plain.kv_transfer_config = _without_kv_connector(config.kv_transfer_config)
    if config.ec_transfer_config is not None and config.ec_transfer_config.ec_connector == ENCODER_CONNECTOR:
        plain.ec_transfer_config = None
    return plain


def _without_kv_connector(transfer: Any) -> Any:
    if transfer is None or transfer.kv_connector == KV_CONNECTOR:
        return None
    if transfer.kv_connector != "MultiConnector":
        return transfer

    children = transfer.kv_connector_extra_config.get("connectors", [])
    others = [child for child in children if child.get("kv_connector") != KV_CONNECTOR]
    if others == children:
        return transfer
    if not others:
        return None

    plain = copy.copy(transfer)
    plain.kv_connector_extra_config = transfer.kv_connector_extra_config | {"connectors": others}
    return plain


def _resolve_embedding_inputs(resolve: Callable[[Any], None], config: Any) -> None:
    plain = without_mesh(config)
    resolve(plain)

    has_kv_connector = plain.kv_transfer_config is not config.kv_transfer_config
    if has_kv_connector or plain.ec_transfer_config is not config.ec_transfer_config:
        restrict_requests()  # an API server without statistics never imports the connectors


async def _notify_of_rejection(notify: Callable[..., Awaitable[None]], client: Any, *args: Any, **kwargs: Any) -> None:
    if without_mesh(client.vllm_config).kv_transfer_config is not None:
        await notify(client, *args, **kwargs)


def _position_delta(read: Callable[[Any, Any], int | None], config: Any, sampling_params: Any) -> int | None:
    return read(without_mesh(config), sampling_params)


def _reuses_token_ids(decide: Callable[[Any], bool], renderer: Any) -> bool:
    return decide(SimpleNamespace(config=without_mesh(renderer.config)))


def _refuse_handover_without_media(process: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """The engine would compute the media's placeholders as text, and give a wrong answer."""
    from vllm.exceptions import VLLMValidationError

    from kvmesh.protocol.handover import handover_in

    request = process(*args, **kwargs)
    extra_args = request.sampling_params.extra_args if request.sampling_params else None
    handover = handover_in(extra_args.get("kv_transfer_params")) if extra_args else None
    if handover is not None and handover.has_media and not request.mm_features:
        raise VLLMValidationError(
            "this request was prefilled with images, audio or video, and has reached the decode engine without them: "
            "the proxy must send the media to both engines"
        )
    return request

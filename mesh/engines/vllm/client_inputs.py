"""Keeps vLLM from accepting more from its clients because kvmesh's connectors are set.

vLLM takes an engine with a connector for the decode instance of a trusted proxy. The functions that do so are shown the
configuration without kvmesh's connectors. Other connectors, and the user's own flags, keep their effect.
"""

from __future__ import annotations

import copy
import functools
from typing import Any, Final

KV_CONNECTOR: Final = "MeshConnector"
ENCODER_CONNECTOR: Final = "MeshEncoderConnector"


def watch_configs() -> None:
    """Patch vLLM's configurations, so that kvmesh's connectors do not turn on ``--enable-mm-embeds``."""
    from vllm.config import VllmConfig

    resolve = getattr(VllmConfig, "_resolve_mm_embedding_inputs", None)
    if resolve is None or hasattr(resolve, "__wrapped__"):
        return

    @functools.wraps(resolve)
    def resolve_mm_embedding_inputs(config: Any) -> None:
        resolve(without_mesh(config))

    VllmConfig._resolve_mm_embedding_inputs = resolve_mm_embedding_inputs  # noqa: SLF001


def without_mesh(config: Any) -> Any:
    """A shallow copy of a `VllmConfig`, without the transfer configurations that have only kvmesh's connectors."""
    plain = copy.copy(config)
    if _kv_connectors(config) == {KV_CONNECTOR}:
        plain.kv_transfer_config = None
    if _encoder_connector(config) == ENCODER_CONNECTOR:
        plain.ec_transfer_config = None
    return plain


def _kv_connectors(config: Any) -> set[str | None]:
    transfer = config.kv_transfer_config
    if transfer is None:
        return set()
    if transfer.kv_connector != "MultiConnector":
        return {transfer.kv_connector}
    return {child.get("kv_connector") for child in transfer.kv_connector_extra_config.get("connectors", ())}


def _encoder_connector(config: Any) -> str | None:
    transfer = config.ec_transfer_config
    return None if transfer is None else transfer.ec_connector

"""The vLLM connectors for the KV cache and for multimodal encoder outputs.

Users enable the KV connector with a flag, and need no code:

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "MeshConnector",
        "kv_connector_module_path": "kvmesh.engines.vllm", "kv_role": "kv_both"}'

vLLM makes one connector in its scheduler and one in each worker. Each subpackage lists its own modules.

    connector.py        `MeshConnector`: vLLM's hooks, which pass their calls on to one of the two sides
    scheduler/          the scheduler side: looks prompts up, and plans loads and saves
    worker/             the worker side: copies chunks between the agent and vLLM's blocks
    encoder/            `MeshEncoderConnector`, for the encoder outputs of images, audio and video
    plugin.py           the entry point that vLLM calls in each process, before it builds its configuration
    client_inputs.py    keeps vLLM from accepting more from clients than without a connector
    media.py            identifies media alike on all nodes, and marks the names that clients choose

    messages.py         what the two sides exchange
    metadata.py         wraps these messages in vLLM's types
    stats.py            counters for vLLM's log and ``/metrics``
    guard.py            keeps internal errors in hooks from reaching vLLM
    internals.py        the connectors' uses of vLLM's private state
    patching.py         wraps one of vLLM's functions by its name

    identity.py         what a cache's bytes depend on, and the connector's settings
    kinds.py            the kinds of layers, and which tokens a prefix hit needs of each
    sharding.py         a worker's namespace, and its heads in the chunks of other tensor-parallel sizes
    model_files.py      the files from which vLLM loads a model, and whether they change meanwhile
    engine_weights.py   what the scheduler side knows of the weights and LoRA adapters
    weight_watch.py     notices that the weights may have changed, and has the workers look
    weight_updates.py   names weights that were updated while the engine runs

Only the two connectors, metadata.py, stats.py and scheduler/kv_events.py import vLLM at their top. The other modules
are tested without it.

docs/vllm.md describes usage, and docs/vllm-models.md the supported features.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from kvmesh.base.extras import needs
from kvmesh.engines.vllm.client_inputs import restrict_requests

if TYPE_CHECKING:
    from kvmesh.engines.vllm.connector import MeshConnector
    from kvmesh.engines.vllm.encoder.connector import MeshEncoderConnector

__all__ = ["MeshConnector", "MeshEncoderConnector"]

_MODULES = {
    "MeshConnector": "kvmesh.engines.vllm.connector",
    "MeshEncoderConnector": "kvmesh.engines.vllm.encoder.connector",
}


def __getattr__(name: str) -> Any:
    # Import lazily, so that the other modules can be tested without vLLM.
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with needs("vllm"):
        import vllm

    restrict_requests()  # for processes that have not built the configuration, or run without the plugin
    try:
        connector = getattr(import_module(_MODULES[name]), name)
        missing = sorted(connector.__abstractmethods__)
        if missing:
            raise ImportError(f"the connector lacks the required methods {', '.join(missing)}")
    except (ImportError, AttributeError) as error:
        if isinstance(error, ImportError) and not (error.name or "vllm").startswith("vllm"):
            raise  # the missing module is not vLLM's
        raise ImportError(f"kvmesh does not support vLLM {vllm.__version__}: {error}") from error
    return connector

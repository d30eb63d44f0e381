"""The vLLM connectors for the KV cache and for multimodal encoder outputs.

Users enable the KV connector with a flag, and need no code:

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "MeshConnector",
        "kv_connector_module_path": "kvmesh.engines.vllm", "kv_role": "kv_both"}'

vLLM makes one connector in its scheduler and one in each worker (`connector.py`). The work is done in modules that do
not import vLLM, and are tested without it:

    scheduler   scheduler.py    which requests wait for which blocks, step by step
                saves.py        which blocks are saved, and when the workers may read them
                active_saves.py the saves that have not ended, and their blocks
                checkpoints.py  where sliding windows and recurrent states are saved
                lookups.py      looks up prefixes at the agent, in background threads
                refresher.py    repeats the lookups of waiting requests
                reports.py      reports the queue, each request and its retention hint to the agent
                sharing_rules.py    which requests bypass the mesh
                spaces.py       the namespaces, by tenant and LoRA adapter
                identity.py     what a cache's bytes depend on
                kinds.py        the kinds of layers, and which tokens a prefix hit needs of each
                weight_updates.py   names weights that were updated while the engine runs
    server      media.py        makes multimodal hashes independent of the model's path
    worker      worker.py       loads and saves, in threads of its own
                forms.py        sorts the layers by the shape of their blocks
                paged_cache.py  copies blocks between the engine's cache and chunks
                staging.py      the GPU buffers that all its copies go through
    both        messages.py     what the two sides exchange
                internals.py    everything that patches vLLM, or reads its private state

Images, audio and video have a connector of their own (`encoder.py`), whose work is done in `outputs.py`.

docs/vllm.md describes usage and supported features.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from kvmesh.engines.extra import needs

if TYPE_CHECKING:
    from kvmesh.engines.vllm.connector import MeshConnector
    from kvmesh.engines.vllm.encoder.connector import MeshEncoderConnector

__all__ = ["MeshConnector", "MeshEncoderConnector"]

_MODULES = {
    "MeshConnector": "kvmesh.engines.vllm.connector",
    "MeshEncoderConnector": "kvmesh.engines.vllm.encoder.connector",
}


if "vllm" in sys.modules:  # vLLM imports this package in the process that hashes media, before any request arrives
    from kvmesh.engines.vllm.encoder.media import name_models_by_content

    name_models_by_content()


def __getattr__(name: str) -> Any:
    # Import lazily, so that the other modules can be tested without vLLM.
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with needs("vllm"):
        import vllm

    try:
        connector = getattr(import_module(_MODULES[name]), name)
        if missing := sorted(connector.__abstractmethods__):
            raise ImportError(f"it has no {', '.join(missing)}")
    except (ImportError, AttributeError) as error:
        if isinstance(error, ImportError) and not (error.name or "vllm").startswith("vllm"):
            raise  # the missing module is not vLLM's
        raise ImportError(f"kvmesh does not support vLLM {vllm.__version__}: {error}") from error
    return connector

"""The entry point in ``vllm.general_plugins``.

vLLM calls `register` in each of its processes, before it builds a configuration or loads a model. It does so wherever
kvmesh is installed, so an engine without kvmesh's connectors must run as if it were not.
"""

from __future__ import annotations

from kvmesh.engines.vllm import client_inputs, model_files


def register() -> None:
    """Install the patches that must precede the connectors. vLLM may call this more than once."""
    client_inputs.watch_configs()
    model_files.watch_loads()

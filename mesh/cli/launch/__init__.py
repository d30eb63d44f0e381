"""The quick start: ``kvmesh init``, ``run`` and ``stop``.

init            writes the configuration file and the cluster key
run             ``run`` and ``stop``
host_agent      starts the host's agent in the background, and stops it
agent_memory    the size of that agent's cache
command_line    reads and edits an engine's flags
engines         what vLLM and SGLang need on their command lines
engine_url      derives the URL at which routers reach the engine, and checks it
"""

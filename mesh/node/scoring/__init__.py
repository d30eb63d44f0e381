"""Selects an engine for a prompt, by its expected TTFT and the delay to other requests.

`kvmesh.router`, ``kvmesh route`` and ``replay`` share one routing rule. Start reading at `score` and `prompt_router`.
"""

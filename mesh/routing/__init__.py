"""Selects an engine for a prompt, by its expected TTFT and by what it costs other requests.

`kvmesh.router`, ``kvmesh route`` and ``replay`` all use one rule: start at `score` and `prompt_router`.
"""

"""Demonstrates KV cache sharing on one host, with real processes and a real model.

main ──┬── story ── cluster ── children ──┬── controller, agents A, B, C    python -m kvmesh.cli …
       │     └── account: the output      └── engines of A and B            python -m kvmesh.tools.demo.engine …
       ├── live ── traffic: with --stay, through a router to the engines' chat_server
       └── model: downloaded once
"""

from __future__ import annotations


def run(*, json: bool = False, model: str | None = None, stay: bool = False) -> int:
    """Run the demo and return the exit code: 0 for success, 1 for an error, 130 after Ctrl-C.

    `json`: print only the figures, as one JSON document.
    `model`: the folder of a transformers model to use in place of SmolLM2-135M-Instruct.
    `stay`: then keep the cluster running under traffic, until Ctrl-C or SIGTERM, which count as success.

    Raises `SettingsError` if the model is missing or cannot be used.
    """
    from kvmesh.tools.demo.main import run as run_

    return run_(json=json, model=model, stay=stay)

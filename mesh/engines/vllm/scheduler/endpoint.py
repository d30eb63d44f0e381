"""How routers reach one data-parallel rank of a vLLM server."""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import urlsplit


def endpoint_of(parallel: Any, url: str, ports: int) -> tuple[str, int]:
    """Return this data-parallel rank's URL, and its rank number at that URL. `ports`: the `engine_ports` setting.

    The Python API server numbers the ranks that it serves from 0 (``vllm/v1/engine/input_processor.py``), and the Rust
    frontend takes global ranks (``vllm/entrypoints/cli/serve.py``). With one port per rank, a host's ranks take
    consecutive ports (``vllm/entrypoints/launchers/dp_supervisor.py``).
    """
    index = int(getattr(parallel, "data_parallel_index", 0))
    parts = urlsplit(url)
    if ports > 1 and parts.port:
        host = parts.netloc.rpartition(":")[0]
        return parts._replace(netloc=f"{host}:{parts.port + index % ports}").geturl(), 0

    if not index or parallel.data_parallel_external_lb:
        return url, 0

    # vLLM sets this variable for its engines when it has chosen a frontend (``vllm/entrypoints/launchers``).
    has_rust_frontend = os.environ.get("VLLM_USE_RUST_FRONTEND") == "1"
    if parallel.data_parallel_hybrid_lb and not has_rust_frontend:
        return url, parallel.data_parallel_rank_local or 0
    return url, index

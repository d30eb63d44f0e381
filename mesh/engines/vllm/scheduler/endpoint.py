"""How routers reach one data-parallel rank of a vLLM server."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

from kvmesh.config.settings import is_loopback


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


def server_id_of(parallel: Any) -> str:
    """See `EngineReport.server_id`: the address of the ranks' handshake (``vllm/v1/engine/utils.py``).

    Empty with external or hybrid load balancing, where each host has its own API server.
    """
    host = getattr(parallel, "data_parallel_master_ip", "")
    if not host or parallel.data_parallel_external_lb or parallel.data_parallel_hybrid_lb:
        return ""

    if is_loopback(host):  # the default, which unrelated servers on other hosts have too
        host = socket.gethostname()
    return f"{host}:{getattr(parallel, 'data_parallel_rpc_port', 0)}"


def is_headless(parallel: Any) -> bool:
    """Whether this rank runs on a later host than rank 0, behind the same API server.

    Each host numbers its local ranks from 0 (``run_headless`` in ``vllm/entrypoints/cli/serve.py``). The data-parallel
    sizes do not tell, since the ranks of a dense model reset them to 1.
    """
    if not server_id_of(parallel):
        return False
    return bool(parallel.data_parallel_index > (parallel.data_parallel_rank_local or 0))


def port_in(arguments: Sequence[str]) -> int:
    """The ``--port`` in a server's command line; 0 if there is none.

    vLLM's configuration lacks the port, but `multiprocessing` passes `sys.argv` on to the engine core. The default port
    is not assumed, since ``--config`` may set another, and a Ray actor has its own command line.
    """
    ports = re.findall(r"\0--port[=\0](\d{1,5})(?=\0|$)", "\0".join(arguments))
    return int(ports[-1]) if ports else 0

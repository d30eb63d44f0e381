"""The data plane: transfers chunks between nodes over TCP, shared memory or RDMA.

This package imports no other kvmesh package; `discovery` and `mesh` import it. Its exports load lazily, because
everything imports `kvmesh.base.errors` and `limits`. That includes ``kvmesh --help``, which needs neither zmq nor
numpy nor asyncio.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvmesh.transport.interface import ChunkSource, Transport
    from kvmesh.transport.zmq.transport import open_zmq

_HOMES = {"ChunkSource": ".interface", "Transport": ".interface", "open_zmq": ".zmq.transport"}

__all__ = ["ChunkSource", "Transport", "open_zmq"]


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_HOMES[name], __name__), name)

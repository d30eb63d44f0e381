"""The data plane: transfers chunks between nodes over TCP, shared memory or RDMA.

This package imports no other kvmesh package; `discovery` and `mesh` import it. Its public names load lazily, because
everything imports `kvmesh.transport.errors` and `limits`. That includes ``kvmesh --help``, which needs neither zmq nor
numpy nor asyncio.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvmesh.transport.interface import (
        CallHandler,
        ChunkSource,
        Landing,
        Loan,
        Outcome,
        Reading,
        Transport,
        TransportStats,
        Want,
    )
    from kvmesh.transport.memory import MemoryNetwork
    from kvmesh.transport.zmq.transport import ZmqTransport, open_zmq

_HOMES = {"MemoryNetwork": ".memory", "ZmqTransport": ".zmq.transport", "open_zmq": ".zmq.transport"}

__all__ = [
    "CallHandler",
    "ChunkSource",
    "Landing",
    "Loan",
    "MemoryNetwork",
    "Outcome",
    "Reading",
    "Transport",
    "TransportStats",
    "Want",
    "ZmqTransport",
    "open_zmq",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    module = import_module(_HOMES.get(name, ".interface"), __name__)
    return getattr(module, name)

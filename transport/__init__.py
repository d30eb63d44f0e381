"""The data plane: transfers chunks between nodes over TCP, shared memory or RDMA.

It imports nothing of ours; `discovery` and `mesh` import it. Names are loaded on first use: everything imports
`kvmesh.transport.errors` and `limits`, also ``kvmesh --help``, which needs neither zmq nor numpy nor asyncio.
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
    return getattr(import_module(_HOMES.get(name, ".interface"), __name__), name)

"""What kvmesh's checksums and encryption would cost at real size, on a host with 64 cores. Pure arithmetic.

Shrunk bytes take almost no CPU time, so a paced run slows kvmesh's bus and links instead, where these costs exceed
theirs. The rivals neither verify nor encrypt. The constants are for Llama 8B's chunks of 32 MiB: they come from
``benchmarks.transfer.core_scaling`` and ``benchmarks.engines.loads`` (see "CPU cores" in docs/deployment.md).
"""

from __future__ import annotations

from typing import Final

THREADS: Final = 8
"""With 64 cores, an agent has this many transfer threads in each direction, and a worker as many for checksums."""
ENCRYPTED_CPU_S_PER_GB: Final = 1.3
"""The sending agent's CPU time for encrypted transfers, which exceeds the receiver's."""
ENCRYPTED_GIL_S_PER_GB: Final = 1 / 7.0
"""The receiving agent's GIL time for encrypted transfers, which exceeds the sender's."""
GIL_SHARE: Final = 0.75
"""The share of the GIL that transfers can use. The agent's event loop needs the rest."""
LOAD_CPU_S_PER_GB: Final = 0.15
LOAD_BUS_FACTOR: Final = 1.04
"""A load takes this much longer than its copies, since not all checksums overlap them."""


def encrypted_bytes_per_s(line_bytes_per_s: float) -> float:
    """The throughput of kvmesh's encrypted TCP over a link."""
    return min(line_bytes_per_s, 1e9 * THREADS / ENCRYPTED_CPU_S_PER_GB, 1e9 * GIL_SHARE / ENCRYPTED_GIL_S_PER_GB)


def verified_bytes_per_s(bus_bytes_per_s: float) -> float:
    """The throughput of kvmesh's loads to a GPU, with their checksums."""
    return min(bus_bytes_per_s / LOAD_BUS_FACTOR, 1e9 * THREADS / LOAD_CPU_S_PER_GB)

"""Estimates kvmesh's throughput with checksums and encryption, for a full-size KV cache on a host with 64 cores.

With simulated GPUs the KV cache is scaled down, so checksums and encryption take almost no CPU time. To account for
them, the benchmark limits kvmesh's host-to-GPU and network bandwidth to these estimates. The competing systems neither
verify nor encrypt. The constants are for Llama 8B's chunks of 32 MiB: they come from
``benchmarks.transfer.core_scaling`` and ``benchmarks.engines.loads`` on a 2 GHz Xeon. Faster CPUs need less: see "CPU
time per GB" in docs/performance.md.
"""

from __future__ import annotations

from typing import Final

THREADS: Final = 8
"""With 64 cores: the number of an agent's transfer threads per direction, and of a vLLM worker's checksum threads."""
ENCRYPTED_CPU_S_PER_GB: Final = 1.3
"""The sending agent's CPU time for encrypted transfers, which exceeds the receiver's."""
ENCRYPTED_GIL_S_PER_GB: Final = 1 / 7.0
"""How long the receiving agent holds the GIL per GB of encrypted transfer. The sender holds it for less time."""
GIL_SHARE: Final = 0.75
"""The fraction of time for which transfer threads can hold the GIL, which the agent's event loop also needs."""
LOAD_CPU_S_PER_GB: Final = 0.15
LOAD_BUS_FACTOR: Final = 1.04
"""A KV cache load's duration divided by that of its host-to-GPU copies: checksums overlap the copies only partly."""


def encrypted_bytes_per_s(line_bytes_per_s: float) -> float:
    """The throughput of kvmesh's encrypted TCP over a link."""
    return min(line_bytes_per_s, 1e9 * THREADS / ENCRYPTED_CPU_S_PER_GB, 1e9 * GIL_SHARE / ENCRYPTED_GIL_S_PER_GB)


def verified_bytes_per_s(bus_bytes_per_s: float) -> float:
    """The throughput of kvmesh's loads to a GPU, with their checksums."""
    return min(bus_bytes_per_s / LOAD_BUS_FACTOR, 1e9 * THREADS / LOAD_CPU_S_PER_GB)

"""Whether RDMA works for an agent, or why not: the field ``rdma`` of its statistics.

Only a result counts as success: both NIXL processes have registered the arena, and have a NIC open. The host's
configuration is read only to explain a failure. Imports neither NIXL nor numpy.
"""

from __future__ import annotations

import os
import resource
from dataclasses import dataclass, field
from typing import Final, Literal

from kvmesh.base.units import MIB
from kvmesh.transport.nixl.settings import NixlSettings, active_ports, has_rdma, is_nvidia, rdma_cards

NIXL_BUFFER_BYTES: Final = 65 * MIB
"""The memory that a NIXL process locks for each NIC, besides the arena. Measured with one Soft-RoCE NIC."""

RdmaState = Literal[
    "ready",
    "starting",
    "no_nic",
    "no_device",
    "disabled",
    "encrypted",
    "tcp",
    "not_installed",
    "port_down",
    "no_driver",
    "memlock",
    "failed",
]
"""docs/rdma.md explains each."""


@dataclass(frozen=True, slots=True)
class RdmaStatus:
    """The state of RDMA in an agent, or in one of its NIXL processes."""

    state: RdmaState
    reason: str = ""
    """Why RDMA is not used; empty if it is ready."""
    nics: list[str] = field(default_factory=list)
    """The NICs that NIXL has open."""
    tcp_peers: dict[str, str] = field(default_factory=dict)
    """For the address of each peer that was recently read over TCP instead of NIXL, the reason."""


STARTING: Final = RdmaStatus("starting", "NIXL is registering the cache memory")


def status_without_nixl() -> RdmaStatus:
    """The status of an agent whose transports do not include NIXL."""
    cards = rdma_cards()
    if not cards:
        return RdmaStatus("no_nic", "the host had no RDMA NIC when the agent started")
    if not has_rdma():
        return RdmaStatus("no_device", "; ".join(f"{card}: {fault}" for card, fault in cards.items()))
    return RdmaStatus("disabled", "--transports does not include nixl")


def explain_failure(error: str, arena_bytes: int, settings: NixlSettings) -> RdmaStatus:
    """The likely cause why NIXL could not register the arena with a NIC. NIXL's own `error` does not tell."""
    cards = sorted({port.partition(":")[0] for port in active_ports(settings)})
    if not cards:
        return RdmaStatus("failed", error)

    uses_bundled_verbs = settings.plugin == "ucx" and "libibverbs" not in os.environ.get("LD_PRELOAD", "")
    if uses_bundled_verbs and not any(map(is_nvidia, cards)):
        return RdmaStatus("no_driver", f"NIXL's wheel has no driver for {', '.join(cards)} ({error})")

    limit_bytes = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    needed_bytes = len(cards) * (arena_bytes + NIXL_BUFFER_BYTES)  # the kernel counts each registration of a page
    if limit_bytes != resource.RLIM_INFINITY and limit_bytes < needed_bytes:
        amounts = f"{limit_bytes // MIB:,} MiB of memory, and needs about {needed_bytes // MIB:,} MiB"
        return RdmaStatus("memlock", f"the agent may lock {amounts} ({error})")
    return RdmaStatus("failed", error)

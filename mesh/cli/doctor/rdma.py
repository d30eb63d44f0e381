"""Compares what a running agent reports about RDMA with this host's NICs. No I/O."""

from __future__ import annotations

from kvmesh.cli.doctor.finding import Finding
from kvmesh.protocol.responses.agent_stats import RdmaStats


def check_rdma(rdma: RdmaStats, cards: dict[str, str]) -> Finding:
    """Whether an agent without an `rdma_problem` uses RDMA.

    `cards`: for each NIC of this host, why it cannot be used, or an empty string.
    """
    state = rdma["state"]
    if state == "ready":
        unused = [f"; {card}: {fault}" for card, fault in cards.items() if fault and card not in rdma["nics"]]
        return Finding("nixl", "ok", f"RDMA is ready on {', '.join(rdma['nics'])}{''.join(unused)}")

    what = f"the agent does not use RDMA: {rdma['reason']}"
    if state == "no_nic" and cards:
        return Finding("nixl", "warning", what, "restart the agent")
    if state == "tcp" and cards:
        return Finding("nixl", "note", what, "for RDMA, check the agent's --bind, UCX_TLS and /dev/infiniband")
    return Finding("nixl", "note", what)

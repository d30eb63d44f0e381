"""Turns what a running agent reports about RDMA into a finding, with the remedy. No I/O."""

from __future__ import annotations

from typing import Any, Final

from kvmesh.cli.doctor.finding import Finding
from kvmesh.transport.nixl.settings import NIXL_INSTALL

REMEDIES: Final = {
    "starting": "run kvmesh doctor again: it may take 20 s plus 2 s per GiB",
    "no_nic": "restart the agent",
    "no_device": "load ib_uverbs, give the agent access to /dev/infiniband, and restart it",
    "encrypted": "on a trusted network, use --bulk clear on all nodes",
    "not_installed": f"{NIXL_INSTALL}, then restart the agent",
    "port_down": "check the link with ibv_devinfo; the agent uses a port once it is active",
    "no_driver": "set LD_PRELOAD=libibverbs.so.1 for the agent; install ibverbs-providers",
    "memlock": "ulimit -l unlimited (systemd: LimitMEMLOCK=infinity), then restart the agent",
    "failed": "see UCX's errors in the agent's log; check --nixl-devices, and the agent's memory limit",
}


def check_rdma(rdma: dict[str, Any], cards: dict[str, str]) -> Finding:
    """Whether the agent's transfers use RDMA.

    `rdma`: that field of the agent's statistics.
    `cards`: for each NIC of this host, why it cannot be used, or an empty string.
    """
    state = rdma["state"]
    if state == "ready":
        return _check_ready(rdma, cards)
    if state == "no_nic" and not cards:
        return Finding("nixl", "note", "not needed: without RDMA, transfers use shared memory and TCP")

    what = f"the agent does not use RDMA: {rdma['reason']}"
    if state == "disabled" or (state == "tcp" and not cards):
        return Finding("nixl", "note", what)
    if state == "tcp":
        return Finding("nixl", "note", what, "for RDMA, check the agent's --bind, UCX_TLS and /dev/infiniband")
    return Finding("nixl", "warning", what, REMEDIES.get(state, REMEDIES["failed"]))


def _check_ready(rdma: dict[str, Any], cards: dict[str, str]) -> Finding:
    what = f"RDMA is ready on {', '.join(rdma['nics'])}"
    reasons = list(rdma["tcp_peers"].values())
    if reasons:
        peers = "1 peer" if len(reasons) == 1 else f"{len(reasons)} peers"
        advice = "run kvmesh doctor on that peer, and check the RDMA link to it"
        return Finding("nixl", "warning", f"{what}, but reads from {peers} use TCP: {reasons[-1]}", advice)

    unused = [f"; {card}: {fault}" for card, fault in cards.items() if fault and card not in rdma["nics"]]
    return Finding("nixl", "ok", what + "".join(unused))

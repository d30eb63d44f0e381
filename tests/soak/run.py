"""One soak test run: start nodes and clients, inject faults, let the cluster recover, and check for leaks.

The seed determines the random choices, but their effects depend on timing, so a run is not exactly reproducible. Each
of these is a test failure (a "finding"): a wrong byte, a deleted chunk that reappears, a read that overruns its
deadline, an error on a healthy node, a leaked resource, an ERROR line in a log, or a leftover process.
"""

from __future__ import annotations

import contextlib
import random
import time
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from tests.soak import account
from tests.soak.clients import CHAINS, CHUNKS_MAX, SPACES, Client, NodeHandle, Tally
from tests.soak.deleter import Deleter
from tests.soak.faults import FaultInjector
from tests.support.content import chain_of
from tests.support.proxied_agents import Node, ProxiedAgents
from tests.support.waiting import wait_until

TRANSPORTS = ("zmq", "shm,zmq", "shm,nixl,zmq", "zmq", "nixl,zmq")
"""The values of the agents' ``--transports`` flag, assigned to the nodes round-robin."""
MEMORIES = ("24MiB", "64MiB", "160MiB")
DISKS = ("40MiB", "300MiB")
"""Disk tier sizes, assigned round-robin; the last fifth of the nodes get no disk. The smaller disks fill up."""
RECOVERY_TIMEOUT_S = 30.0
"""The timeout of each wait after the last fault: for all nodes to be alive, then for all read leases to be released."""
CHILD_END_S = 5.0
"""Time allowed for a killed agent's child process to exit."""
REPORT_INTERVAL_S = 10.0
MARKER = "KVMESH_SOAK"


@dataclass(slots=True)
class Outcome:
    """The results of a soak test: counts of operations and injected faults, and the failed checks (`findings`)."""

    seconds: float = 0.0
    counts: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    flips: int = 0
    node_counts: Counter[str] = field(default_factory=Counter)
    """Transport and disk counters since each node's last start, summed over the nodes."""
    findings: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [
            f"clients, {self.seconds:.0f} s: {format_counts(self.counts)}",
            f"nodes, at the end: {format_counts(self.node_counts)}",
            f"faults: {format_counts(self.faults)}; {self.flips} bits flipped",
            *(f"FOUND {finding}" for finding in self.findings),
            f"{len(self.findings)} findings",
        ]
        return "\n".join(lines)


def format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))


def soak(
    folder: Path,
    seconds: float,
    seed: int,
    *,
    nodes: int = 5,
    clients: int = 6,
    is_encrypted: bool = False,
    report: Callable[[str], None],
) -> Outcome:
    """Run random clients and faults against real agents for `seconds`, then check for leaks and corruption.

    The agents' logs and disk tiers are stored in `folder`.
    """
    rng = random.Random(f"{seed} soak")
    marker = uuid.uuid4().hex
    tally = Tally()
    outcome = Outcome()
    environment = {MARKER: marker}
    if is_encrypted:
        Keyring([generate_key()]).save(folder / "cluster.key")
        environment["KVMESH_KEY_FILE"] = str(folder / "cluster.key")
    else:
        environment["KVMESH_INSECURE"] = "1"

    with ProxiedAgents(folder, environment=environment) as proxied:
        names = [f"n{number}" for number in range(nodes)]
        memory = {name: MEMORIES[number % len(MEMORIES)] for number, name in enumerate(names)}
        disks = {name: folder / f"disk-{name}" for name in names[: -len(names) // 5]}
        for number, (name, disk) in enumerate(disks.items()):
            disk.mkdir()
            proxied.flags[name] = ["--disk", f"{disk}:{DISKS[number % len(DISKS)]}", "--disk-write", "all"]

        for number, name in enumerate(names):
            proxied.start(name, memory=memory[name], transports=TRANSPORTS[number % len(TRANSPORTS)])
        proxied.wait_alive()

        handles = {name: NodeHandle(name, proxied.nodes[name].process.socket) for name in names}
        injector = FaultInjector(proxied, handles, rng, memory, disks)
        threads = [Client(number, list(handles.values()), tally, seed) for number in range(clients)]
        threads.append(Deleter(list(handles.values()), tally, seed))

        began = time.monotonic()
        try:
            for thread in threads:
                thread.start()
            _inject_faults(seconds, injector, proxied, tally, report)
        finally:
            injector.clear()
            for thread in threads:
                thread.end()
            for thread in threads:
                thread.join()

        report("faults and clients have stopped; checking for leaks")
        outcome.findings += _account(proxied)
        outcome.seconds = time.monotonic() - began
        outcome.flips = sum(side.flips for proxy in proxied.proxies.values() for side in (proxy.up, proxy.down))
        for node in proxied.nodes.values():
            outcome.node_counts.update(node.stats("transport"))
            if node.name in disks:
                disk = node.stats("disk")
                outcome.node_counts.update(
                    {f"disk_{name}": disk[name] for name in ("read", "written", "corrupt", "errors")}
                )
        outcome.findings += account.logs(proxied.cluster.processes)

    with contextlib.suppress(AssertionError):
        wait_until(lambda: not account.strays(f"{MARKER}={marker}"), CHILD_END_S, "all have ended")
    outcome.findings += account.strays(f"{MARKER}={marker}")

    outcome.counts = dict(tally.counts)
    outcome.faults = dict(injector.counts)
    outcome.findings = tally.findings + outcome.findings
    if not tally.counts["chunks_fetched"]:
        outcome.findings.append("no chunk came from a peer: the soak proves nothing")
    if not outcome.node_counts["disk_read"]:
        outcome.findings.append("no chunk came from a disk: the soak proves nothing")
    return outcome


def _inject_faults(
    seconds: float, injector: FaultInjector, proxied: ProxiedAgents, tally: Tally, report: Callable[[str], None]
) -> None:
    began = reported_at = time.monotonic()
    while (now := time.monotonic()) < began + seconds:
        injector.tick()
        for process in proxied.cluster.processes:
            if not process.alive and any(node.process is process for node in proxied.nodes.values()):
                _check_exit_was_injected(process.name, injector, process.log)
        if now - reported_at >= REPORT_INTERVAL_S:
            reported_at = now
            counts = tally.counts
            report(
                f"{now - began:6.0f} s  gets {counts['gets']}, fetched {counts['chunks_fetched']} chunks, "
                f"faults {sum(injector.counts.values())}, findings {counts['findings']}"
            )
        time.sleep(0.02)


def _check_exit_was_injected(name: str, injector: FaultInjector, log: str) -> None:
    if injector.is_down(name):
        return
    raise AssertionError(f"{name} ended by itself; its log:\n{log[-4000:]}")


def _account(proxied: ProxiedAgents) -> list[str]:
    """Wait for the cluster to recover, check every node for leaks and corruption, and return the failed checks."""
    findings: list[str] = []
    try:
        proxied.wait_alive(RECOVERY_TIMEOUT_S)
    except AssertionError as error:
        return [str(error)]

    deadline = time.monotonic() + RECOVERY_TIMEOUT_S
    for node in proxied.nodes.values():
        try:
            wait_until(
                lambda node=node: not account.outstanding(node), max(0.1, deadline - time.monotonic()), "all is back"
            )
        except AssertionError:
            findings.append(f"{node.name} still has {account.outstanding(node)}")

    for node in proxied.nodes.values():
        findings += [f"{node.name}: {problem}" for problem in account.arena(node)]
        findings += [f"{node.name}: {problem}" for problem in account.process(node, len(proxied.nodes) - 1)]
        findings += _verify_chunks(node)

    for node in proxied.nodes.values():
        for space in SPACES:
            for seed in range(CHAINS):
                node.mesh.delete_checked(chain_of(space, seed, CHUNKS_MAX))
    next(iter(proxied.nodes.values())).mesh.purge(all=True)  # delete the remaining, per-tenant chunks on all nodes
    for node in proxied.nodes.values():
        store = node.stats("store")
        if store["chunks"] or store["used_bytes"] != store["quarantined_bytes"]:
            findings.append(f"{node.name} was emptied, and has {store}")
    return findings


def _verify_chunks(node: Node) -> list[str]:
    """Verify the bytes of every test prompt's prefix that `node` has cached. Return the first error, if any."""
    try:
        for space in SPACES:
            for seed in range(CHAINS):
                chain = chain_of(space, seed, CHUNKS_MAX)
                node.get(space, chain[: node.holders(chain).get(node.name, 0)], 2.0)
    except AssertionError as error:
        return [f"{node.name}, afterwards: {error}"]
    return []

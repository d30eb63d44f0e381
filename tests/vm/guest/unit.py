"""Tests the systemd unit deploy/kvmesh-agent.service, installed on simulated host 3 as its header comment instructs."""

from pathlib import Path

import psutil

from .agents import SPACE, Client, chain, shared_agent
from .hosts import LOGS, shell

SETTINGS = """
name = "h3"
memory = "64MiB"
bind = "10.0.0.3"
join = ["10.0.0.2:7951"]
key-file = "/var/lib/kvmesh/cluster.key"
bulk = "clear"
"""
DROP_IN = f"""
[Service]
Environment=LD_PRELOAD=libibverbs.so.1
StandardOutput=file:{LOGS}/unit.log
"""


def _start_unit():
    Path("/etc/kvmesh.toml").write_text(SETTINGS)
    drop_ins = Path("/etc/systemd/system/kvmesh-agent.service.d")
    drop_ins.mkdir()
    (drop_ins / "test.conf").write_text(DROP_IN)

    shell("""
        useradd --system --user-group --home-dir /var/lib/kvmesh --groups h3 kvmesh
        install -D --owner=kvmesh --mode=600 /tmp/key /var/lib/kvmesh/cluster.key
        cp /share/deploy/kvmesh-agent.service /etc/systemd/system/
        systemctl start kvmesh-agent
    """)
    return Client("/run/kvmesh/agent.sock")


def _property(name):
    return shell(f"systemctl show kvmesh-agent --value --property {name}")


def drain_uses_rdma_to_its_end():
    peers = [shared_agent(2), shared_agent(1)]
    unit = _start_unit()
    unit.wait_for_state("ready")
    assert psutil.Process(int(_property("MainPID"))).username() == "kvmesh"

    keys = unit.put(chain(8, 32))
    for peer in peers:
        peer.wait_for_rdma(keys)
    unit.mesh.close()

    def total(name):
        return sum(peer.counter(name) for peer in peers)

    processes = [peer.reading_process() for peer in peers]
    before = {name: total(name) for name in ("bytes_read", "bytes_read_nixl", "fallbacks")}
    shell("systemctl stop kvmesh-agent")
    added = {name: total(name) - count for name, count in before.items()}
    print("the drain:", added)

    assert _property("Result") == "success"
    assert added["bytes_read_nixl"] == added["bytes_read"] >= len(keys) * SPACE.chunk_bytes
    assert not added["fallbacks"]
    assert all(process.is_running() for process in processes)
    assert peers[0].get(keys) == len(keys)

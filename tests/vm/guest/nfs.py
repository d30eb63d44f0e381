"""Tests of slots on Linux's NFS 4 server. Each simulated host is a client of its own, whose link can be cut."""

import errno
import fcntl
import functools
import hashlib
import math
import os
import time
from contextlib import closing
from pathlib import Path

from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.disk.volume import Volume, aligned_buffer

from .agents import chain, namespace
from .hosts import create_hosts, shell, wait_until
from .slots import SlotAgent, check_takeover, start_at_once

EXPORT = Path("/srv/share")
LEASE_S = 10
VERSIONS = {1: "4.2", 2: "4.2", 3: "4.1"}
"""By host. NFS 4.1 has no ``fallocate``."""
PURGED = namespace("purged")


@functools.cache
def _mount_share():
    """NFS tells clients apart by their host names, and each sends from the network namespace that it mounted in."""
    create_hosts()
    shell("ip link set lo up; bash /share/nfs_server.sh")
    for host, version in VERSIONS.items():
        shell(f"""
            ip netns add client{host}
            ip link add share{host} up type veth peer name eth0 netns client{host}
            ip address add 10.2.{host}.1/24 dev share{host}
            ip -n client{host} address add 10.2.{host}.2/24 dev eth0
            ip -n client{host} link set eth0 up
            mkdir /nfs{host}
            nsenter --net=/run/netns/client{host} unshare --uts sh -ec '
                busybox hostname client{host}
                mount -t nfs4 -o vers={version},timeo=50 10.2.{host}.1:/ /nfs{host}'
        """)


def _new_folder(name):
    _mount_share()
    shell(f"mkdir /nfs1/{name}")
    return EXPORT / name


def _set_link(host, *, is_up):
    shell(f"ip link set share{host} {'up' if is_up else 'down'}")


def _digests(slot):
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in (slot / "kvmesh").iterdir()}


def new_agents_take_over_the_slots_of_killed_ones():
    check_takeover("nfs", _new_folder("fleet"))


def partition_that_outlasts_a_lock_leaves_the_slot_to_the_later_agent():
    folder = _new_folder("partition")
    [old] = start_at_once("nfs", folder, "old")
    kept = old.write(chain(1, 8))
    purged = old.write(chain(2, 8, PURGED), PURGED)
    time.sleep(2)  # until the records are synced

    _set_link(1, is_up=False)
    old.put(chain(3, 8))
    time.sleep(2 * LEASE_S)
    with old.frozen():  # nobody takes the slot of a live member
        new = SlotAgent("nfs", 2, "new", folder).opened()
    later = new.write(chain(4, 8))
    assert (os.listdir(folder), new.disk()["loaded"]) == (["0"], 16)
    assert not new.mesh.purge(tenant="purged")["complete"], "the old agent cannot know yet that it has lost its slot"

    _set_link(1, is_up=True)
    wait_until(lambda: old.disk()["state"] == "out of use", "the old agent finds out", 300, interval_s=1)
    print(old.disk()["reason"])
    assert "the agent 'new' has opened it too" in old.disk()["reason"]
    wait_until(lambda: new.mesh.purge(tenant="purged")["complete"], "a purge succeeds", interval_s=2)

    new.kill()
    before = _digests(folder / "0")
    old.put(chain(5, 8))
    time.sleep(3)
    old.kill()
    assert _digests(folder / "0") == before

    [last] = start_at_once("nfs", folder, "last")
    assert (last.get(kept), last.get(later), last.get(purged, PURGED), last.disk()["corrupt"]) == (8, 8, 0, 0)
    last.kill()


def server_refuses_a_write_that_was_past_the_check_of_holder():
    folder = _new_folder("late")
    chunk = aligned_buffer(4096)
    with closing(Volume(Path("/nfs1/late"), 1 << 20, DiskUser("old", 1, 1, writes_holder=True))) as old:
        old.load()
        _set_link(1, is_up=False)
        time.sleep(2 * LEASE_S)

        with closing(Volume(Path("/nfs2/late"), 1 << 20, DiskUser("new", 2, 1, writes_holder=True))):
            _set_link(1, is_up=True)
            old.claim.confirmed_at_s = math.inf
            chunk[:4] = b"late"
            errors = [_errno_of(old.write, 0, chunk), _errno_of(old.write_record, 0, b"late" * 64)]
            errors[1] = errors[1] or _errno_of(old.sync_records)

    assert errors == [errno.EIO] * 2, errors
    assert not any(b"late" in (folder / "kvmesh" / name).read_bytes() for name in ("data", "records"))


def _errno_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return 0


def agent_takes_an_expired_lock_again_if_nobody_else_has():
    folder = _new_folder("outage")
    [agent] = start_at_once("nfs", folder, "alone")
    earlier = agent.write(chain(1, 8))

    for client in Path("/proc/fs/nfsd/clients").iterdir():  # Linux's server otherwise keeps a lock that nobody wants
        if "client1" in (client / "info").read_text():
            (client / "ctl").write_text("expire\n")
    agent.put(chain(2, 8))
    wait_until(lambda: agent.disk()["errors"], "a write fails")

    wait_until(lambda: agent.disk()["state"] == "used", "the disk is used again", 200, interval_s=5)
    later = agent.write(chain(3, 8))
    with open("/nfs2/outage/0/kvmesh/head", "r+") as head:
        assert _errno_of(fcntl.flock, head, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN

    agent.kill()
    [agent] = start_at_once("nfs", folder, "next")
    hits = agent.get(earlier), agent.get(later)
    assert hits == (8, 8), (hits, agent.disk())
    agent.kill()

"""Simulates three hosts inside the virtual machine, each with a Soft-RoCE (software RDMA) NIC.

Host N is the user hN, with its own PID and IPC namespaces, so neither kvmesh nor UCX can use shared memory between
hosts. Its TCP address is 10.0.0.N. Its RDMA NIC rxeN is on portN of a bridge that models a separate RDMA fabric.
"""

import contextlib
import ctypes
import functools
import importlib
import os
import pwd
import resource
import subprocess
import sys
import time
import traceback
from pathlib import Path

import psutil

from kvmesh.cli.entry import main

LOGS = Path("/tmp")
NEW_PID_IPC_AND_MOUNT_NAMESPACES = 0x28020000
MS_REC_SLAVE = 0x84000
PR_SET_DUMPABLE = 4


def shell(script):
    done = subprocess.run(["bash", "-ec", script], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert done.returncode == 0, f"{script}: {done.stdout}"
    return done.stdout.strip()


def wait_until(condition, what, within_s=90, interval_s=0.2):
    ends_s = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < ends_s, f"timed out: {what}"
        time.sleep(interval_s)


@functools.cache
def create_hosts():
    """Create the users, addresses and Soft-RoCE NICs of three simulated hosts. Soft-RoCE ignores network namespaces, so
    policy routing forces RDMA packets through the bridge that connects the NICs."""
    main(["keygen", "/tmp/key"])
    shell("""
        modprobe -a rdma_rxe ib_uverbs
        sysctl -q net.ipv4.conf.all.{accept_local=1,arp_ignore=1} net.ipv4.conf.{all,default}.rp_filter=0
        ip link add switch up type bridge
        ip link add front up type dummy
        ip rule add pref 100 lookup local
        ip rule del pref 0

        for n in 1 2 3; do
          useradd -m h$n
          install -o h$n -m 600 /tmp/key /home/h$n/key
          ip addr add 10.0.0.$n/32 dev front

          ip link add nic$n mtu 4200 type veth peer name port$n mtu 4200
          ip link set port$n master switch up
          ip addr add 10.1.0.$n/24 dev nic$n
          ip link set nic$n up
          ip route add 10.1.0.0/24 dev nic$n table 1$n
          ip rule add pref 10 iif lo from 10.1.0.$n lookup 1$n

          rdma link add rxe$n type rxe netdev nic$n
          chown h$n:h$n /dev/infiniband/uverbs$((n - 1))
          chmod 660 /dev/infiniband/uverbs$((n - 1))
        done
    """)


def nic_bytes(host):
    """The bytes that have arrived at a host's RDMA NIC, as the kernel counts them."""
    return int(Path(f"/sys/class/net/nic{host}/statistics/rx_bytes").read_text())


def set_port(host, *, is_up):
    shell(f"ip link set port{host} {'up' if is_up else 'down'}")
    state = Path(f"/sys/class/infiniband/rxe{host}/ports/1/state")
    wait_until(lambda: ("ACTIVE" in state.read_text()) == is_up, "the port changes its state")


@contextlib.contextmanager
def limited_rate(host, rate):
    """Limit the bandwidth towards a host's RDMA NIC."""
    shell(f"tc qdisc add dev port{host} root tbf rate {rate} burst 64k limit 32m")
    yield
    shell(f"tc qdisc del dev port{host} root")


def start_kvmesh(host, words, output, variables, memlock_bytes=resource.RLIM_INFINITY, preparations=()):
    """Start ``kvmesh WORDS`` on a simulated host. The process is forked without an exec, since Python's imports are
    slow under QEMU's emulation. It first calls each of `preparations`, as root."""
    for module in ("kvmesh.cli.doctor.checks", "kvmesh.agent.process"):
        importlib.import_module(module)

    with output.open("w") as file:
        if pid := os.fork():
            return psutil.Process(pid)
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)

    try:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (memlock_bytes, memlock_bytes))
        for prepare in preparations:
            prepare()
        _enter_host(host)
        os.environ.update(variables, HOME=f"/home/h{host}", KVMESH_SOCKET=f"/home/h{host}/run/sock")
        sys.argv = ["kvmesh", *words.split()]
        os._exit(main() or 0)
    finally:
        traceback.print_exc()
        os._exit(70)


def _enter_host(host):
    """Fork into new PID, IPC and mount namespaces as the user of `host`. Only the child returns; the parent waits and
    exits with the child's exit code."""
    libc = ctypes.CDLL(None)
    assert libc.unshare(NEW_PID_IPC_AND_MOUNT_NAMESPACES) == 0
    if pid := os.fork():
        _, status = os.waitpid(pid, 0)
        os._exit(os.waitstatus_to_exitcode(status) % 256)

    libc.mount(None, b"/", None, MS_REC_SLAVE, None)
    libc.mount(b"proc", b"/proc", b"proc", 0, None)

    user = pwd.getpwnam(f"h{host}")
    os.setgroups([0])
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.chdir("/")
    libc.prctl(PR_SET_DUMPABLE, 1)  # setuid cleared this flag, and no exec follows to restore it

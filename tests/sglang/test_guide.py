"""The commands of docs/sglang.md, run on two hosts in network namespaces with real servers, reach a hit from a peer."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.sglang.servers import CPU_FLAGS, ENVIRONMENT, save_model

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(700)]

PAGE = Path(__file__).parents[2] / "docs/sglang.md"
ISOLATED = ("unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc")
PROGRAMS = {
    "pip": "true",  # kvmesh is on the path already
    "kvmesh": f'exec {sys.executable} -m kvmesh.cli "$@"',
    "python": f'[ "$2" = sglang.launch_server ] && shift 2 && exec {sys.executable} '
    f'{Path(__file__).with_name("cpu_server.py")} "$@" {" ".join(CPU_FLAGS)}',
}
SCRIPT = r"""
set -e
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /run
printf '127.0.0.1 localhost\n198.18.0.1 node1\n198.18.0.2 node2\n' >hosts
mount --bind hosts /etc/hosts
ip link add eth1 type veth peer name eth2
for n in 1 2; do
  ip netns add node$n
  ip link set eth$n netns node$n
  nsenter --net=/run/netns/node$n sh -c "ip addr add 198.18.0.$n/24 dev eth$n; ip link set eth$n up; ip link set lo up"
done

on() {
  KVMESH_SOCKET=$PWD/$1.sock XDG_STATE_HOME=$PWD/$1 XDG_CONFIG_HOME=$PWD KVMESH_CONFIG= KVMESH_MEMORY=256MiB \
    nsenter --net=/run/netns/$1 unshare --uts bash -ec "hostname $1; $2"
}

on node1 "$ONCE"
for node in node1 node2; do on $node "$SERVER" >$node.log 2>&1 & done
for node in node1 node2; do
  until grep -q "$SIGN1" $node.log && grep -q "$SIGN2" $node.log; do kill -0 $!; sleep 1; done
done

until grep -q 'this engine serves' node2.log; do sleep 1; done
on node2 "$HIT"
on node2 'kvmesh nodes'
id=$(on node1 'curl -s node2:8000/generate -H "Content-Type: application/json" -d "{\"text\": \"1 2\"}"' |
  grep -oP '"id": *"\K\w+')
sleep 1
on node1 "kvmesh explain --id $id"
"""


def steps_of(page, model):
    """The page's commands, by their names in `SCRIPT`."""
    once, server, _added_flags, hit = re.findall(r"^```\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    signs = re.search(r'have logged "(.*?)" and "(.*?)"', page)
    return {
        "ONCE": once,
        "SERVER": server.replace("MODEL", str(model)),
        "SIGN1": signs[1],
        "SIGN2": signs[2],
        "HIT": hit,
    }


def test_guide_reaches_a_hit_from_the_other_host(tmp_path):
    for name, command in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n")
        (tmp_path / name).chmod(0o755)

    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment |= ENVIRONMENT | steps_of(PAGE.read_text(), save_model(tmp_path / "model", 0))
    environment["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    environment["PYTHONPATH"] = ":".join(str(Path(path).absolute()) for path in os.environ["PYTHONPATH"].split(":"))

    with tempfile.TemporaryDirectory() as folder:  # pytest's folders are too long for the path of a unix socket
        command = ["timeout", "--signal=KILL", "400", *ISOLATED, "bash", "-c", SCRIPT]
        ran = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        logs = "".join(f"\n{log.name}:\n{log.read_text()[-3000:]}" for log in Path(folder).glob("*.log"))

    print(ran.stdout)
    assert ran.returncode == 0, ran.stderr + logs
    assert re.findall(r'"cached_tokens": *(\d+)', ran.stdout) == ["0", "256"]
    assert re.search(r"request +0 +0 +0 +256 ", ran.stdout), "explain attributes the hit to a peer"
    assert not re.search("warning|problem", ran.stdout + ran.stderr)
    assert "ago on node2" in ran.stdout, "explain finds a request by the id of its response"

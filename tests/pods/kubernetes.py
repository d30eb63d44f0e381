"""Runs a Kubernetes cluster: its control plane natively, and each of two nodes under QEMU's software emulation.

It takes over the network namespace of this process, which must have nothing but loopback. So no packet can leave it.
The nodes have the addresses 10.77.0.1N, and their pods 10.78.N.0/24.
"""

import json
import os
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

from tests.support.waiting import wait_until
from tests.vm.machine import KERNEL_OPTIONS

HERE = Path(__file__).parent
CONTROL_PLANE = "10.77.0.1"
NODES = ("node1", "node2")
COMMAND_S_MAX = 600
KUBECONFIG = {
    "apiVersion": "v1",
    "kind": "Config",
    "current-context": "test",
    "users": [{"name": "test", "user": {"token": "test"}}],
    "clusters": [
        {"name": "test", "cluster": {"server": f"https://{CONTROL_PLANE}:6443", "insecure-skip-tls-verify": True}}
    ],
    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
}


class Kubernetes:
    """A context manager. `image`: the folder of build.sh. `folder` gets all logs, and is where commands run."""

    def __init__(self, image: Path, folder: Path) -> None:
        self.folder = folder
        self._image = image
        self._stack = ExitStack()
        self._environment = os.environ | {"KUBECONFIG": str(folder / "share/kubeconfig"), "HOME": str(folder)}

    def __enter__(self):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "run it with make test-pods"
        (self.folder / "share").mkdir()
        (self.folder / "share/kubeconfig").write_text(json.dumps(KUBECONFIG))
        for script in (HERE / "node.sh", HERE.parent / "vm/nfs_server.sh"):
            shutil.copy(script, self.folder / "share")

        with self._stack:
            self._start_control_plane()
            for number in (1, 2):
                self._start_node(number)

            wait_until(lambda: len(self.items("nodes")) == len(NODES), COMMAND_S_MAX, "the nodes register", every_s=3)
            self.shell(f"kubectl wait --for condition=Ready --timeout {COMMAND_S_MAX}s nodes --all")
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def run(self, script, given=""):
        return subprocess.run(
            ["bash", "-ec", script],
            input=given,
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
        )

    def shell(self, script, given=""):
        """The output of a script, which must succeed."""
        done = self.run(script, given)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def apply(self, *manifests):
        self.shell("kubectl apply --filename -", json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}))

    def items(self, words):
        return json.loads(self.shell(f"kubectl get {words} --output json"))["items"]

    def start(self, name, command):
        """Run a program until the cluster stops."""
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=self._environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _start_control_plane(self):
        self.shell(f"""
            ip link set lo up
            ip link add nodes up type bridge
            ip address add {CONTROL_PLANE}/24 dev nodes
            openssl genrsa -out accounts.key 2048
            echo test,admin,1,system:masters > tokens.csv
        """)
        etcd = "etcd --data-dir etcd --unsafe-no-fsync --election-timeout 10000 --heartbeat-interval 1000"
        api_server = f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {CONTROL_PLANE}
            --cert-dir certificates --token-auth-file tokens.csv --authorization-mode AlwaysAllow
            --service-cluster-ip-range 10.79.0.0/24 --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key --service-account-issuer test
            --kubelet-preferred-address-types InternalIP"""
        self.start("etcd", etcd.split())
        self.start("api-server", api_server.split())
        wait_until(lambda: not self.run("kubectl get --raw /readyz").returncode, 120, "the API is ready", every_s=1)

        alone = "--kubeconfig share/kubeconfig --leader-elect=false"
        controllers = f"""kube-controller-manager {alone} --node-monitor-grace-period 20m
            --root-ca-file certificates/apiserver.crt --service-account-private-key-file accounts.key"""
        self.start("controllers", controllers.split())
        self.start("scheduler", f"kube-scheduler {alone}".split())

        zone = f"kubernetes cluster.local {{\n kubeconfig {self.folder}/share/kubeconfig test\n}}"
        (self.folder / "Corefile").write_text(f".:53 {{\nbind {CONTROL_PLANE}\n{zone}\n}}\n")
        self.start("dns", ["coredns", "-conf", "Corefile"])

    def _start_node(self, number):
        """An agent's pod asks for 5 GiB. QEMU allocates only the memory that is used."""
        self.shell(f"""
            ip tuntap add tap{number} mode tap
            ip link set tap{number} master nodes up
            ip route add 10.78.{number}.0/24 via {CONTROL_PLANE}{number}
        """)
        command = [
            "qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none",
            "-accel", "tcg,tb-size=512", "-cpu", "Westmere", "-m", "12288",
            "-kernel", self._image / "kernel", "-initrd", self._image / "initrd",
            "-append", " ".join([*KERNEL_OPTIONS.split(), "quiet", "nosoftlockup", f"NODE={number}"]),
            "-serial", f"file:console{number}",
            "-drive", f"file={self._image}/root.img,format=raw,if=virtio,snapshot=on",
            "-drive", f"file={self._image}/images.img,format=raw,if=virtio,snapshot=on",
            "-netdev", f"tap,id=net,ifname=tap{number},script=no,downscript=no",
            "-device", f"virtio-net,netdev=net,mac=52:54:00:00:00:0{number}", "-device", "virtio-rng",
            "-virtfs", "local,path=share,mount_tag=share,security_model=none",
        ]  # fmt: skip
        self.start(f"qemu{number}", command)

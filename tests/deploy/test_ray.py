"""``examples/ray_serve.py`` on a real Ray cluster of two nodes, in a network namespace that has only loopback."""

import json
import os
import subprocess
import sys
import tempfile

import pytest

from tests.deploy.support import ROOT

RAY = os.environ.get("KVMESH_RAY", "")
"""The folder that has Ray's packages."""
SCRIPT = """
set -e
ip link set lo up
"$0" -m ray.scripts.scripts get-auth-token --generate >/dev/null
ray="$0 -m ray.scripts.scripts start --num-cpus 1 --object-store-memory 100000000 --disable-usage-stats"
$ray --head --node-ip-address 127.0.0.1 --port 6379 --include-dashboard false >&2
$ray --address 127.0.0.1:6379 --node-ip-address 127.0.0.1 >&2
RAY_ADDRESS=127.0.0.1:6379 "$0" "$@"
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not RAY, reason="Ray is not installed here: make test-ray")
def test_ray_replicas_on_two_nodes_share_kv_cache(tmp_path):
    from tests.sglang.servers import save_model

    model, prompt = save_model(tmp_path / "model", 0), " ".join(f"w{number}" for number in range(600))
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment |= {"PYTHONPATH": RAY, "RAY_USAGE_STATS_ENABLED": "0", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    # A PID namespace ensures that all processes exit, and a mount namespace that their /dev/shm files are removed.
    alone = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    script = f"mount -t tmpfs tmpfs /dev/shm\n{SCRIPT}"
    with tempfile.TemporaryDirectory(prefix="ray") as short:  # Ray's sockets need short paths
        ran = subprocess.run(
            [*alone, "sh", "-c", script, sys.executable, ROOT / "examples/ray_serve.py", model, prompt],
            env=environment | {"TMPDIR": short, "HOME": short}, capture_output=True, text=True, timeout=540,
        )  # fmt: skip
    assert ran.returncode == 0, ran.stderr[-6000:]
    first, second = (json.loads(line) for line in ran.stdout.splitlines() if line.startswith('{"node"'))
    assert first["node"] != second["node"]
    assert (first["tokens_reused"], second["tokens_reused"], second["text"]) == (0, 512, first["text"])

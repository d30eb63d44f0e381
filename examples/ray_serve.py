"""Starts a kvmesh agent on each node of a Ray cluster, and Ray Serve replicas that share their KV cache through them.

    pip install 'ray[serve]' '.[transformers]'     # on each node, in a clone
    python examples/ray_serve.py HuggingFaceTB/SmolLM2-135M-Instruct "$(cat README.md)"

One replica prefills the prompt, and one on another node loads it. The agents end with this job. For vLLM, give each
engine `socket_of_node()` as "socket" in its connector's settings. The cluster key travels through Ray, so turn on Ray's
TLS if others can read that network.
"""

# mypy: allow-untyped-decorators, disable-error-code="attr-defined"
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import ray
from ray import serve
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

KVMESH = [sys.executable, "-m", "kvmesh.cli"]
MEMORY = "1GiB"


def socket_of_node() -> Path:
    """Where the agent of the calling process's Ray node listens."""
    return Path(tempfile.gettempdir(), f"kvmesh-ray-{ray.get_runtime_context().get_node_id()[:12]}", "agent.sock")


@ray.remote(num_cpus=0)
class Agent:
    """Runs the agent of one node."""

    def start(self, key: str, join: list[str]) -> str:
        """Start the agent, and return its gossip address."""
        socket = socket_of_node()
        socket.parent.mkdir(mode=0o700, exist_ok=True)
        (key_file := socket.with_name("cluster.key")).touch(mode=0o600)
        key_file.write_text(key)
        flags = ["--name", socket.parent.name, "--socket", str(socket), "--state-dir", str(socket.parent)]
        flags += ["--memory", MEMORY, "--key-file", str(key_file), "--bind", ray.util.get_node_ip_address()]
        flags += ["--mesh-port", "0", "--gossip-port", "0", "--http-port", "off", "--shutdown-s", "0", "--json"]
        flags += ["--config", "/dev/null"]  # not the host's, which is for another cluster
        self.process = subprocess.Popen([*KVMESH, "agent", *flags, *join], stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        return str(json.loads(self.process.stdout.readline())["gossip_address"])

    def stop(self) -> None:
        """Stop the agent, which then leaves the mesh."""
        self.process.terminate()
        self.process.wait()


def start_agents() -> list[Any]:
    """Start an agent on each live node. Keep the returned actor handles: Ray stops an actor that has none."""
    key = subprocess.run([*KVMESH, "keygen"], check=True, capture_output=True, text=True).stdout
    placements = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in ray.nodes() if node["Alive"]]
    first, *others = agents = [Agent.options(scheduling_strategy=placement).remote() for placement in placements]
    seed = ray.get(first.start.remote(key, []))
    ray.get([agent.start.remote(key, ["--join", seed]) for agent in others])
    return agents


@serve.deployment(max_replicas_per_node=1)
class Replica:
    """A transformers model that uses the agent of its node."""

    def __init__(self, name: str) -> None:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        from kvmesh.engines.transformers import MeshModel

        self.tokenizer = AutoTokenizer.from_pretrained(name)
        model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
        self.engine = MeshModel(model, socket_of_node(), deadline_s=10)

    def __call__(self, prompt: str) -> dict[str, Any]:
        """The response, and where its prefix came from."""
        tokens = self.tokenizer(prompt, return_tensors="pt").input_ids
        result = self.engine.generate(tokens, max_new_tokens=16, do_sample=False)
        text = self.tokenizer.decode(result.sequences[0, result.prompt_tokens :], skip_special_tokens=True)
        return {"node": socket_of_node().parent.name, "tokens_reused": result.tokens_reused, "text": text}


def main(name: str, prompt: str) -> None:
    """Send the prompt until each replica has served it, and print each replica's first response."""
    ray.init(address="auto")
    agents = start_agents()
    try:
        serve.start(proxy_location="Disabled")
        replicas = serve.run(Replica.options(num_replicas=len(agents)).bind(name))
        seen: set[str] = set()
        while len(seen) < len(agents):
            response = replicas.remote(prompt).result()
            if response["node"] not in seen:
                seen.add(response["node"])
                print(json.dumps(response))
                time.sleep(1)  # let the other nodes learn of the saved chunks
    finally:
        serve.shutdown()
        ray.get([agent.stop.remote() for agent in agents])


if __name__ == "__main__":
    main(*sys.argv[1:3]) if len(sys.argv) == 3 else sys.exit(__doc__)

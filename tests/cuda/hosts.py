"""Real agents, and ``vllm serve`` processes of the CUDA wheel. ``KVMESH_CUDA`` names that wheel's environment."""

import contextlib
import json
import os
import random
import re
import subprocess
from pathlib import Path

from benchmarks.support.package_path import LINKS
from kvmesh.node.host import host_facts
from tests.cuda import models
from tests.cuda.software_gpu import emulated
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.servers import Server, transfer_config

ROOT = Path(__file__).parents[2]
ENVIRONMENT = Path(os.environ.get("KVMESH_CUDA", ""))
PHYSICAL_GPUS = len(host_facts().gpus)
H100 = {"SOFTCUDA_MAJOR": "9"}
B200 = {"SOFTCUDA_MAJOR": "10"}

SMALL = ("--max-num-seqs", "4", "--max-num-batched-tokens", "2048")
GRAPHS_WITHOUT_COMPILER = {"mode": 0, "custom_ops": ["none"], "cudagraph_mode": "FULL_DECODE_ONLY"}
# vLLM's own errors pass through `watched`, our wrapper of its engine core's methods.
FAULT = re.compile(
    r"^.*(?:softcuda: (?:FAILED|REFUSED|NOT COMPUTED)|ERROR.*kvmesh(?!.*in watched$)|"
    r"falls back to pageable|the driver refused).*",
    re.MULTILINE,
)


def prompt(seed, tokens):
    return random.Random(seed).choices(range(10, 900), k=tokens)


def variables(*, is_emulated):
    """The environment variables of a process that uses CUDA."""
    offline = os.environ | {
        "PYTHONPATH": os.pathsep.join((str(LINKS), str(ROOT))),
        "PYTHONFAULTHANDLER": "1",
        "HOME": str(ENVIRONMENT / "home"),
        "VLLM_SERVER_DEV_MODE": "1",  # enables /reset_prefix_cache, /sleep and /collective_rpc
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "HF_HUB_OFFLINE": "1",
        "FLASHINFER_NO_DOWNLOAD": "1",
        "VLLM_USE_FLASHINFER_SAMPLER": "0",  # it needs nvcc
    }
    return emulated(offline, ENVIRONMENT / "software_gpu") if is_emulated else offline


def run_python(*arguments, is_emulated, **more_variables):
    """Run the environment's Python, which must succeed, and return its output."""
    command = [ENVIRONMENT / "bin/python", *arguments]
    environment = variables(is_emulated=is_emulated) | more_variables
    ran = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


class Engine(Server):
    def wait_ready(self):
        super().wait_ready()
        wait_until(lambda: re.search("kvmesh (shares|does not share)", self.log), 60, "the connector has started")
        assert "kvmesh does not share" not in self.log

    def probe(self, method):
        """Call a method of `Probe`, and return the result of each worker."""
        with self.post("/collective_rpc", {"method": method}) as response:
            return json.load(response)["results"]

    def answer(self, tokens, count=4):
        """Like `ask`, with log probabilities. Returns when the KV cache is saved."""
        answer = self.ask(tokens, count, logprobs=0, return_tokens_as_token_ids=True)
        self.wait_idle()
        return answer

    def wait_idle(self):
        wait_until(self.idle, 60, f"{self.name} is idle", every_s=0.3)

    def reset(self):
        """Empty vLLM's own prefix cache."""
        self.wait_idle()
        self.post("/reset_prefix_cache").close()

    def faults(self):
        """The lines of the log that report a fault. vLLM's warm-up runs kernels that are not computed."""
        _, started, serving = self.log.partition("init engine")
        return FAULT.findall(serving) if started else ["the engine has not started"]


class CudaHosts(contextlib.ExitStack):
    """The processes of one test. All agents form one mesh, and transfer over TCP."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.cluster = self.enter_context(Cluster(folder))
        self.engines = []

    def agent(self, name, *flags, memory="512MiB"):
        peers = [process.gossip_address for process in self.cluster.processes if process.alive]
        return self.cluster.agent(name, memory=memory, join=peers, flags=["--transports", "zmq", *flags])

    def serve(self, agent, arguments, *, is_emulated, port=None, **more_variables):
        """Start ``vllm serve`` with these `arguments`, without waiting for it."""
        port = port or free_port()
        command = [ENVIRONMENT / "bin/vllm", "serve", *arguments, *SMALL, "--host", "127.0.0.1", "--port", port]
        command += ["--disable-uvicorn-access-log"]
        if is_emulated:
            command += ["-cc", json.dumps(GRAPHS_WITHOUT_COMPILER), "--worker-extension-cls", "tests.cuda.probe.Probe"]
        else:
            command += ["--gpu-memory-utilization", "0.3"]  # two engines share the GPU

        environment = variables(is_emulated=is_emulated)
        environment |= {"KVMESH_SOCKET": str(agent.socket), "SOFTCUDA_MEMORY_MIB": "3000"} | more_variables
        name = f"{agent.name}-{len(self.engines)}"
        engine = Engine(name, list(map(str, command)), port, environment, self.folder / f"{name}.vllm.log")

        self.engines.append(engine)
        self.callback(engine.stop)
        return engine

    def engine(self, agent, model, *flags, is_emulated, **more_variables):
        """Start an engine that loads every hit, however fast it prefills."""
        connector = transfer_config({"revision": "1", "deadline_s": 30})
        arguments = [model, "--enable-prompt-tokens-details", "--kv-transfer-config", json.dumps(connector), *flags]
        return self.serve(agent, arguments, is_emulated=is_emulated, **more_variables)

    def hollow(self, agent, model_type, *flags, **more_variables):
        """Start such an engine with a hollow model of `models.MODELS`."""
        model = models.save_config(model_type, self.folder / f"model-{len(self.engines)}")
        flags = ("--skip-tokenizer-init", "--load-format", "dummy", "--enforce-eager", *flags)
        more_variables = {"SOFTCUDA_HOLLOW": "1", "SOFTCUDA_MEMORY_MIB": "16000"} | more_variables
        return self.engine(agent, model, *flags, is_emulated=True, **more_variables)

    def wait_ready(self):
        for engine in self.engines:
            engine.wait_ready()

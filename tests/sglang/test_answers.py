"""``kvmesh doctor --answers`` on real SGLang servers with SmolLM2."""

import contextlib
from pathlib import Path

import pytest

import kvmesh
from tests.sglang.servers import SGLang, text
from tests.support.answers import assert_all_passed, check, check_pair, smollm2
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1800)]

DTYPE = "bfloat16" if "bf16" in Path("/proc/cpuinfo").read_text() else "float32"
"""Where the CPU emulates bfloat16, one pair takes a quarter of an hour."""
FLAGS = ["--dtype", DTYPE, "--sleep-on-idle"]
"""Otherwise the idle servers spin, and leave the busy one a third of the cores."""


def engine_states(mesh):
    return [engine["state"] for node in mesh.nodes()["nodes"] for engine in node["engines"]]


def test_equal_weights_pass_and_the_base_models_under_the_same_revision_fail(tmp_path, monkeypatch):
    monkeypatch.setenv("ATTENDS_FROM_NEW_TOKENS", "1")  # see cpu_server.py
    instruct = smollm2(tmp_path / "instruct")
    models = {"a": instruct, "b": instruct, "base": smollm2(tmp_path / "base", is_base=True)}

    with Cluster(tmp_path) as cluster, contextlib.ExitStack() as stack:
        servers = []
        for name, model in models.items():
            agent = cluster.agent(name, memory="512MiB", join=[peer.gossip_address for peer in cluster.processes])
            servers.append(SGLang(name, tmp_path, model, agent.socket, FLAGS, revision="1"))
            stack.callback(servers[-1].stop)

        for server in servers:
            server.wait_ready()
            server.ask(text(300), 1)  # the first lookup compiles SGLang's hash function
        mesh = stack.enter_context(kvmesh.connect(agent.socket))
        wait_until(lambda: sum(len(model.engine_urls) for model in mesh.cluster_models()) >= 3, 60, "all report")
        wait_until(lambda: engine_states(mesh) == ["up"] * 3, 60, "none is starting")

        assert_all_passed(*check(cluster, agent, "--pair", "a,b"))

        code, row = check_pair(cluster, agent, "base,b")
        assert (code, row["verdict"]) == (1, "failed")

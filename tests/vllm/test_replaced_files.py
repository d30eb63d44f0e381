"""A model's files change while an engine starts: after it has loaded them, and before kvmesh has hashed them."""

import shutil

import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm.changing_weights import HIT_TOKENS, prompt, save_model
from tests.vllm.hybrid_servers import FLAGS
from tests.vllm.servers import START_TIMEOUT_S, Servers

WEIGHTS = "model.safetensors"


@pytest.mark.parametrize("has_plugin", [True, False])
def test_engine_whose_files_were_replaced_shares_nothing_and_a_chmod_ends_no_sharing(tmp_path, has_plugin):
    new = save_model(tmp_path / "new", 1)
    replaced_model = save_model(tmp_path / "replaced", 2)
    copy = shutil.copytree(new, tmp_path / "copy")

    with Cluster(tmp_path) as cluster, Servers(tmp_path, new) as servers:
        agent = cluster.agent("agent", memory="256MiB")

        def start(name, model, change, wrapper=()):
            flags = (*FLAGS, "--model", str(model))
            server = servers.start(
                name, agent.socket, flags=flags, extra={"deadline_s": 30}, wrapper=wrapper, wait=False
            )
            wait_until(lambda: "Loading weights took" in server.log, START_TIMEOUT_S, "the weights are loaded")
            change()
            return server

        def cached(server):
            answer = server.ask(prompt(0), 8)
            wait_until(server.idle, 60, "all is saved")
            return answer.cached

        without_plugin = () if has_plugin else ("env", "VLLM_PLUGINS=")
        # As `cp -p` does: the inode stays, and the mtime is old.
        replaced = start(
            "replaced", replaced_model, lambda: shutil.copy2(new / WEIGHTS, replaced_model), without_plugin
        )
        chmodded = start("chmodded", copy, lambda: (copy / WEIGHTS).chmod(0o664))
        fresh = start("fresh", new, lambda: None, without_plugin)
        for server in (replaced, chmodded, fresh):
            server.wait_ready()
        for server in (chmodded, fresh):
            wait_until(lambda server=server: "has read the weights" in server.log, 60, "it shares")
        wait_until(lambda: f"{WEIGHTS} has changed since" in replaced.log, 60, "it says why it shares nothing")

        assert [cached(server) for server in (replaced, fresh, chmodded)] == [0, 0, HIT_TOKENS]

"""A real vLLM server follows purges, without a restart or a development endpoint."""

import random
from types import SimpleNamespace

import pytest

import kvmesh
from benchmarks.serving.model import tiny_model
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm.servers import Servers

PROMPT_TOKENS = 600
CACHED_TOKENS = 512
LONG_TOKENS = 3000


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("purges")
    with Cluster(folder) as cluster, Servers(folder, tiny_model()) as servers:
        agent = cluster.agent("a", memory="256MiB")
        server = servers.start("a", agent.socket, wrapper=["env", "VLLM_SERVER_DEV_MODE=0"])
        with kvmesh.connect(agent.socket, timeout_s=60) as mesh:
            wait_until(mesh.models, 60, "the engine shares")
            yield SimpleNamespace(server=server, mesh=mesh)
        assert "internal error in kvmesh" not in server.log


def prompt(seed):
    return random.Random(seed).choices(range(1000, 9000), k=PROMPT_TOKENS)


def own_hit(site, seed, **fields):
    """Send a prompt, and wait until it is saved. Returns its hit in vLLM's own cache."""
    before = site.server.metric("vllm:prefix_cache_hits_total")
    site.server.ask(prompt(seed), 2, **fields)
    wait_until(site.server.idle, 60, "the prompt is saved")
    return site.server.metric("vllm:prefix_cache_hits_total") - before


def stored(site, **selection):
    return site.mesh.purge(**selection, dry_run=True)["chunks"]


def test_idle_engine_drops_only_the_purged_customers_blocks_and_saves_them_anew(site):
    customers = {1: {"kv_transfer_params": {"kvmesh": {"label": "acme"}}}, 2: {"cache_salt": "beta"}}
    assert [own_hit(site, seed, **fields) for seed, fields in customers.items()] == [0, 0]

    assert site.mesh.purge(label="acme")["complete"]
    assert not stored(site, label="acme")

    assert [own_hit(site, seed, **fields) for seed, fields in customers.items()] == [0, CACHED_TOKENS]
    assert stored(site, label="acme")


def test_running_response_finishes_and_leaves_nothing(site):
    def generated():
        return site.server.metric("vllm:generation_tokens_total")

    before = generated()
    responses = [site.server.begin(prompt(3), LONG_TOKENS, cache_salt=salt) for salt in ("gone", "kept")]
    wait_until(lambda: stored(site, salt="gone"), 60, "the prompt is saved")

    assert site.mesh.purge(salt="gone")["complete"]
    assert generated() < before + 2 * (LONG_TOKENS - 300), "the responses have ended too soon"

    assert [len(response().tokens) for response in responses] == [LONG_TOKENS] * 2
    wait_until(site.server.idle, 60, "all is saved")
    assert stored(site, salt="gone") == 0 < stored(site, salt="kept")
    assert [own_hit(site, 3, cache_salt=salt) for salt in ("gone", "kept")] == [0, CACHED_TOKENS]

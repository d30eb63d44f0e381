"""What an operator sees of real SGLang servers: their start and end, their warnings, and purges of their pages."""

import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import kvmesh
from kvmesh.prompts.body import MESSAGES, RESPONSES
from kvmesh.protocol.prompt_tags import SGLANG_HEADER
from kvmesh.router.requests.tagging import TaggedRequest, hinted
from tests.sglang.purges import check_engine_follows_purge, has_followed, stored
from tests.sglang.servers import SGLang, save_model, text, words
from tests.support.cluster import Cluster
from tests.support.purge_table import TENANT, check_purge, every_case
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the server outlives each test."""


def engine_of(mesh):
    return next(iter(mesh.nodes()["nodes"][0]["engines"]), {})


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("operation")
    model = save_model(folder / "model", 0)
    with Cluster(folder) as cluster:
        agent = cluster.agent("a", memory="256MiB")
        cluster.router("r", join=[agent.gossip_address], flags=["--port", "0"])
        server = SGLang("a", folder, model, agent.socket, tenant=TENANT)
        seen = set()

        def has_started():
            if state := engine_of(mesh).get("state"):
                seen.update([state], (problem["cause"] for problem in mesh.problems()))
            return "fired up" in server.log and mesh.models()

        try:
            with kvmesh.connect(agent.socket) as mesh:
                wait_until(has_started, 400, "it has started", every_s=0.2)
                yield SimpleNamespace(server=server, mesh=mesh, seen_at_start=seen, folder=folder, model=model)
        finally:
            server.stop()
    assert "internal error" not in server.log


def test_start_is_no_problem(host):
    assert "starting" in host.seen_at_start <= {"starting", "up"}


@every_case("sglang")
def test_purge(host, path, selector):
    check_purge("sglang", host.server, host.mesh, path, selector, words=330, chunks=5)


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES])
def test_label_that_a_router_has_appended_reaches_the_pages(host, path):
    """The body has no hint, so the plugin in the API server has no part in it."""
    assert host.mesh.purge(all=True)["complete"]
    prompt = words(330)
    chat = {"messages": [{"role": "user", "content": prompt}], "max_tokens": 1}
    body = {"model": "m"} | ({"input": prompt, "max_output_tokens": 8} if path == RESPONSES else chat)

    for hint in (b'{"label": "one"}', b'{"label": "two"}'):
        sent = hinted(SGLANG_HEADER, hint, path, {}, TaggedRequest({}, json.dumps(body).encode()))
        headers = sent.headers | {"Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(host.server.url + path, sent.body, headers)) as response:
            response.read()
    wait_until(lambda: host.mesh.purge(label="two", dry_run=True)["chunks"] == 5, 20, "both label the same pages")

    assert (host.mesh.purge(label="one")["chunks"], stored(host.mesh)) == (5, 0)


def test_engine_drops_purged_pages_by_itself(host):
    check_engine_follows_purge(host.server, host.mesh)


def test_response_that_runs_during_a_purge_saves_nothing_more(host):
    assert host.mesh.purge(all=True)["complete"]
    prompt = text(200)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(host.server.ask, prompt, 600, cache_salt="leaves")
        wait_until(lambda: stored(host.mesh), 60, "its prompt is saved")
        host.server.call("/pause_generation", mode="in_place")
        try:
            assert not host.mesh.purge(salt="leaves")["complete"], "the engine is not idle"
        finally:
            host.server.call("/continue_generation")
        assert len(running.result().tokens) == 600

    wait_until(lambda: has_followed(host.mesh), 20, "the engine has dropped the pages")
    assert stored(host.mesh) == 0
    assert host.server.ask(prompt, cache_salt="leaves").cached == 0


def test_pause_is_no_problem(host):
    host.server.call("/pause_generation", mode="in_place")
    wait_until(lambda: engine_of(host.mesh)["state"] == "asleep", 10, "it is paused")
    assert host.mesh.problems() == []

    host.server.call("/continue_generation")
    wait_until(lambda: engine_of(host.mesh)["state"] == "up", 10, "it has resumed")


def test_weight_update_is_a_warning_with_the_backends_remedy(host):
    other = save_model(host.folder / "other", 1)
    assert host.server.call("/update_weights_from_disk", model_path=str(other))["success"]

    [problem] = wait_until(host.mesh.problems, 10, "it is reported")
    assert (problem["cause"], problem["alerts"]) == ("connector_warning", False)
    assert "revision" in problem["remedy"]


def test_flush_after_a_purge_keeps_the_private_name_of_updated_weights(host):
    check_engine_follows_purge(host.server, host.mesh)


def test_sigterm_is_no_problem(host):
    host.server.stop()

    wait_until(lambda: engine_of(host.mesh).get("stopped"), 10, "it has left")
    assert host.mesh.problems() == []


def test_settings_that_cost_hits_are_warnings_and_a_crash_is_a_problem(host):
    flags = ["--page-size", "1", "--hicache-write-policy", "write_back"]
    server = SGLang("b", host.folder, host.model, host.mesh.socket, flags)
    try:
        server.wait_ready()
        remedies = {"start SGLang with --page-size 64", "use write_through"}
        wait_until(lambda: {problem["remedy"] for problem in host.mesh.problems()} == remedies, 20, "both are named")

        server.kill()
        wait_until(lambda: [problem["cause"] for problem in host.mesh.problems()] == ["engine_down"], 20, "it is down")
    finally:
        server.stop()

"""``kvmesh doctor --answers`` on GPUs that prefill its document faster than the network delivers it.

The agents, their encrypted and throttled link, and vLLM's connector are real, at TP 8. The model is a function of the
prompt. tests/vllm and tests/sglang have the same check with real engines.
"""

import json
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from benchmarks.support.agents import agents
from benchmarks.support.throttled_link import throttled
from kvmesh.cli.entry import main
from kvmesh.engines import link
from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.tools.answers import transfer
from tests.support.ports import free_port
from tests.support.served_engine import API_KEY, LAYERS, ServedEngine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LINK_BYTES_PER_S = 1_500_000


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the engines outlive each test, and connect to their agents at any time."""


@pytest.fixture(scope="module")
def cluster():
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)
        patch.setattr(link, "ENGINE_CONNECT_TIMEOUT_S", 60.0)  # after a timeout, the first second's saves are dropped
        port = free_port()
        ports = {"a": (port, stack.enter_context(throttled(port, LINK_BYTES_PER_S)))}
        nodes = stack.enter_context(agents("ab", memory="8MiB", transports="zmq", mesh_ports=ports, bulk="sealed"))

        writers = {}
        writer, reader = (
            stack.enter_context(closing(ServedEngine(name, agent.mesh.socket, writers)))
            for name, agent in zip("ab", nodes, strict=True)
        )
        mesh = nodes[0].mesh
        wait_until(lambda: all(node["engines"] for node in mesh.nodes()["nodes"]), 30, "both engines report")
        yield SimpleNamespace(socket=mesh.socket, writer=writer, reader=reader)


@pytest.fixture
def doctor(cluster, capsys, monkeypatch):
    """Runs the command on the writer's host, and returns its exit code, stdout and stderr."""
    monkeypatch.setenv("KVMESH_ENGINE_API_KEY", API_KEY)
    monkeypatch.setenv("KVMESH_KEY_FILE", str(cluster.socket.with_name("cluster.key")))
    for engine in (cluster.writer, cluster.reader):
        engine.reset()

    return lambda *flags: (main(["doctor", "--agent", str(cluster.socket), *flags]), *capsys.readouterr())


@pytest.mark.parametrize("fault", ["none", "no cached_tokens"])
def test_all_shards_are_prefetched_over_a_link_that_is_slower_than_prefill(cluster, doctor, fault):
    engines = cluster.writer, cluster.reader
    for engine in engines:
        engine.faults.add(fault)

    code, printed, progress = doctor("--answers", "--json")

    assert printed, progress
    rows = json.loads(printed)["pairs"]
    assert (code, [row["reason"] for row in rows]) == (0, ["", ""])
    assert {(row["writer"]["node"], row["reader"]["node"]) for row in rows} == {("a", "b"), ("b", "a")}
    assert {(row["loaded_tokens"], row["transferred_bytes"]) for row in rows} == {(3072, 12 * 8 * LAYERS.chunk_bytes)}
    assert all(row["untried_paths"] == {"disk": "the writer's agent has none"} for row in rows)
    assert "of 2, a TP8 to b TP8: transfer" in progress
    assert all(len(engine.paths) < 300 and engine.prefilled_tokens < 3 * 3072 for engine in engines)


@pytest.mark.parametrize(
    ("side", "fault", "exit_code", "reason"),
    [
        ("reader", "loads a wrong chunk", 1, "the hit is wrong: the reader cannot recall 4 tokens"),
        ("reader", "NaN", 1, "the hit is wrong"),
        ("writer", "saves a wrong state while decoding", 1, "what the writer has saved while decoding"),
        ("reader", "loads under other keys", 2, "no hit: the reader has loaded 0 of 3076 tokens"),
        ("reader", "no logprobs", 2, "no log probabilities"),
        ("reader", "no token ids", 2, "ignores return_token_ids"),
        ("reader", "another key", 2, "Set KVMESH_ENGINE_API_KEY"),
        ("writer", "a proxy's page", 2, "unexpected response"),
        ("writer", "saves under other keys", 2, "has saved nothing"),
        ("writer", "ignores salts", 2, "drops cache_salt"),
    ],
)
def test_fault_is_named_and_never_a_success(cluster, doctor, monkeypatch, side, fault, exit_code, reason):
    monkeypatch.setenv("COLUMNS", "80")
    if reason in ("has saved nothing", "drops cache_salt"):
        monkeypatch.setattr(transfer, "STALL_S", 0.2)
    getattr(cluster, side).faults.add(fault)

    code, printed, errors = doctor("--answers", "--pair", "a,b")
    print(printed, errors)

    assert code == exit_code
    assert reason in " ".join(printed.split())
    assert ("purge" in printed) == (exit_code == 1)
    assert max(map(len, printed.splitlines())) <= 80
    assert "\x1b" not in printed


@pytest.mark.parametrize(
    ("faults", "exit_code", "says"),
    [
        (["a short context"], 0, "chunks saved while decoding (the context is too short"),
        (["saves nothing while decoding"], 0, "chunks saved while decoding (the reader has loaded nothing"),
        (["a short context", "no prefix cache"], 2, "both answers rest on kvmesh"),
    ],
)
def test_later_turn_that_cannot_be_tried_is_listed(cluster, doctor, faults, exit_code, says):
    cluster.writer.faults.update(faults)

    code, printed, errors = doctor("--answers", "--pair", "a,b")
    print(printed, errors)

    assert code == exit_code
    assert says in " ".join(printed.split())


def test_missing_cluster_key_is_named(doctor, monkeypatch):
    monkeypatch.delenv("KVMESH_KEY_FILE")

    code, _, errors = doctor("--answers")

    assert code == 2
    assert "requires the cluster key: pass --key-file" in errors


def test_plain_doctor_sends_no_inference_request(cluster, doctor):
    _, printed, _ = doctor()

    assert "reports to the agent" in " ".join(printed.split())
    assert cluster.writer.paths == cluster.reader.paths == []

"""Long-running background tasks and threads are supervised, so none of them can die silently."""

import ast
import asyncio
import pkgutil
import queue
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from kvmesh.base import supervisor
from kvmesh.config.settings import RouterSettings
from kvmesh.node.web.metrics import exposition_text
from kvmesh.router.process import open_router
from kvmesh.transport.zmq.transport import open_zmq
from tests.mesh.conftest import agents
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.support.waiting import wait_until, wait_until_async

__all__ = ["agents"]

ROOT = Path(__file__).parents[1]
UNSUPERVISED = {
    "transport/zmq/bulk_thread.py _run": "it cannot restart, and fails /healthz",
    "transport/zmq/sender.py _run": "the same",
    "mesh/agent/disk/eraser.py _run": "it ends with its queue, and starts with the next item",
    "mesh/agent/disk/offloader.py _work": "the same",
    "mesh/agent/store/arena_eraser.py _run": "the same",
    "mesh/agent/store/inspector.py _run": "the same",
    "mesh/node/purges/fact_log.py _save": "the same",
    "discovery/gossip/network/network.py _write": "the same",
    "mesh/agent/fetch/driver.py _watch": "it ends with its fetch, which has a deadline",
    "mesh/agent/migration/sender/drain_peers.py _watch": "it ends with its drain, and the next offer starts it again",
    "mesh/node/purges/replication.py _send": "it ends with the log, and the next round starts it again",
    "mesh/node/purges/coordinator.py run": "it ends with its purge, whose client gets the error",
    "mesh/agent/process.py wait": "it only has the name of a method with a loop",
    "transport/route_table.py close": "the same",
    "mesh/node/purges/replication.py wait": "the same",
    "mesh/node/purges/replication.py wait_for": "the same",
}
"""Tasks and threads with a ``while`` loop that start without the supervisor."""
TASKS = (
    "agent.agent:Agent.sweep",
    "agent.kv_events.gpu_events:EngineEvents.run",
    "node.purges.replication:LogReplication.run",
    "agent.purge.purger:NodePurger.apply",
    "agent.purge.purger:NodePurger.erase",
    "agent.migration.receiver.adoption:AdoptedTerms.release_pins",
    "agent.migration.sender.spill:Spiller.run",
    "agent.sessions.listener:Listener._accept",
    "agent.sessions.listener:Listener._watch_path",
    "node.web.overview:Overview.record_history",
    "router.process:RouterTasks._follow",
    "router.engines.pool:EnginePool.watch",
    "router.engines.pool:EnginePool.watch_sleep",
    "agent.disk.threads:DiskThreads._work",
    "client.leases:LeaseRenewer._run",
    "client:pool._run",
    "engines.vllm.scheduler.reports:Reporter._run",
    "engines.vllm.scheduler.lookup.lookups:LookupClient._run",
    "router.trace_file:TraceFile._run",
)


def bare_loops(sources):
    trees, found = {path: [*ast.walk(ast.parse(text))] for path, text in sources.items()}, set()
    loops = {
        (path, node.name)
        for path, nodes in trees.items()
        for node in nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and any(isinstance(inner, ast.While) for inner in ast.walk(node))
    }
    for path, nodes in trees.items():
        for call in (node for node in nodes if isinstance(node, ast.Call)):
            if ast.unparse(call.func).endswith(("create_task", "ensure_future", "spawn", "threading.Thread")):
                for work in (*call.args[:1], *(keyword.value for keyword in call.keywords if keyword.arg == "target")):
                    owner, _, name = ast.unparse(getattr(work, "func", work)).rpartition(".")
                    if any((where, name) in loops for where in ([path] if owner in ("", "self") else trees)):
                        found.add(f"{path} {name}")
    return found


@pytest.mark.long  # it parses all source
def test_every_background_loop_is_supervised_or_explicitly_exempted():
    paths = [path for folder in ("mesh", "transport", "discovery") for path in (ROOT / folder).rglob("*.py")]
    assert bare_loops({str(path.relative_to(ROOT)): path.read_text() for path in paths}) == UNSUPERVISED.keys()
    assert bare_loops({"a": "async def poll():\n while 1: pass", "b": "asyncio.create_task(x.poll())"}) == {"b poll"}


@pytest.mark.slow  # an agent, a router and an engine
def test_each_task_restarts_after_an_exception(agents, monkeypatch, caplog):
    calls = Counter()
    for task in TASKS:
        owner, _, name = f"kvmesh.{task}".rpartition(".")
        (failures := queue.SimpleQueue()).put(MemoryError(f"injected into {task}"))
        real = getattr(pkgutil.resolve_name(owner), name)

        def fail_once(*args, task=task, real=real, failures=failures):
            calls[task] += 1
            if not failures.empty():
                raise failures.get()
            return real(*args)

        monkeypatch.setattr(pkgutil.resolve_name(owner), name, fail_once)
    monkeypatch.setattr(supervisor, "errors", Counter())
    agents.start("a", http_port=0, disks=(f"{agents.directory}:1MiB",))
    settings = RouterSettings(
        "r", mesh_port=0, port=0, http_port="off", membership="static", join=("a:1",), trace=agents.directory / "trace"
    )
    agents._enter("r", open_router(settings, agents._opens("r")))
    with closing(SimulatedVllm(agents.mesh("a"), shares=False, deadline_s=10.0)) as engine:
        for _ in range(2):
            request = engine.ask(range(65), 1)
            engine.wait_lookups()
            engine.run()
        assert request.loaded_tokens == 64
        wait_until(lambda: all(calls[task] > 1 for task in TASKS), 10, "all have restarted")
    assert all(f"injected into {task}" in caplog.text for task in TASKS)
    assert b"kvmesh_task_errors_total %d" % len(TASKS) in exposition_text(agents.mesh("a").stats(), {}, "")[0]


def test_crash_of_a_non_restartable_thread_is_recorded_as_a_node_fault(monkeypatch):
    async def run():
        transport = await open_zmq("127.0.0.1", 0, None, None)
        await wait_until_async(lambda: supervisor.faults.get(asyncio.get_running_loop()), 10, "it is a fault")
        await transport.close()

    monkeypatch.setattr("kvmesh.transport.zmq.sender.Sender._turn", lambda _: 1 / 0)
    asyncio.run(run())

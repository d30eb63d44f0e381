"""A cluster whose live state is constant is as small after 4N days as after N.

Each day has new conversations, salts, labels, tenants, adapters, weights, engines and hosts, and purges. The tables
that end only at a bound are in `bounded_tables`. Their bounds are lowered so that they are full: they must then stop
growing too, while requests still hit and purges succeed.
"""

import asyncio
import itertools
import random
import re
import string
import threading
import time
from collections import Counter
from statistics import fmean

import psutil
import pytest

from kvmesh.base.units import MIB
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.views import LoadQuery, MapQuery, NodesQuery, StatsQuery, TopQuery
from tests.days.bounded_tables import BOUNDS, VARYING
from tests.days.census import cyclic_garbage, table_sizes
from tests.days.engines import Sglang, Vllm
from tests.mesh.engines.sglang.support import save_model
from tests.support import lockstep

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(900)]

DAYS = 4
HOUR_S = 3600
LASTING = {"vllm": Vllm, "sglang": Sglang}
"""The engines on these hosts never restart."""
HOSTS = (*LASTING, "rolling")
TURN_TOKENS = {Vllm: 700, Sglang: 30}
SYSTEM = "You are an assistant. "
EXACT_COUNTS = ("descriptors", "threads", "tasks", "files", "metric series")
"""These do not depend on what the caches hold."""


def add_host(fleet, name, **more):
    fleet.add_agent(name, MIB // 4, MIB // 2, disk_write="all", **more)


def converse(fleet, kind, model, **fields):
    """Two turns through the router, and a third on each engine of that kind, which fetches the history."""
    prompt = SYSTEM * (TURN_TOKENS[kind] // len(SYSTEM))
    for _ in range(2):
        prompt += "".join(random.choices(string.ascii_letters, k=TURN_TOKENS[kind]))
        assert fleet.ask("router", model, prompt, **fields)[0] == 200
        time.sleep(0.2)

    loaded_tokens = []
    for engine in fleet.engines.values():
        if isinstance(engine, kind):
            loaded_tokens.append(engine.serve({"model": model, "prompt": prompt, **fields}))
            engine.end_request(engine.open_request({"model": model, "prompt": prompt[::-1], **fields}))  # an abort
    assert max(loaded_tokens) > 0.8 * len(prompt)


def play_day(fleet, day):
    spots = {f"spot-{day}-{kind.model}": kind for kind in (Vllm, Sglang)}
    for name, kind in spots.items():
        add_host(fleet, name, has_ephemeral_disks=True)
        fleet.start_engine(kind, name, **({"training_run": "run"} if kind is Vllm else {}))
    fleet.start_engine(Vllm, "rolling", tenant=f"tenant-{day}")

    adapter = f"adapter-{day}"
    for engine in fleet.engines.values():
        if isinstance(engine, Vllm):
            engine.update_weights(f"step-{day}")
            engine.adapters = {adapter: save_model(fleet.directory / adapter, adapter.encode())}
    fleet.pass_time(HOUR_S)

    for kind in (Vllm, Sglang):
        converse(fleet, kind, kind.model, hint={"label": "support-bot"})
        for number in range(3):
            converse(fleet, kind, kind.model, cache_salt=f"salt-{day}-{number}")
            converse(fleet, kind, kind.model, hint={"label": f"ticket-{day}-{number}", "keep_s": 600})
    converse(fleet, Vllm, adapter)
    fleet.engines["sglang"].update_weights(f"step-{day}")
    lockstep.WALL_AHEAD_S -= 2 * HOUR_S * (day % 4 == 1)

    fleet.end_engine("rolling", is_crash=day % 2)
    for name in spots:
        fleet.end_engine(name)
        fleet.leave(name)
    fleet.pass_time(4 * HOUR_S)

    with fleet.client("vllm") as mesh:
        for selection in ({"label": f"ticket-{day}-0"}, {"salt": f"salt-{day}-0"}):
            result = mesh.purge(**selection, gone_ephemeral=True)
            assert result["complete"], result
        mesh.top()
    for hours in (1, 18):
        fleet.pass_time(hours * HOUR_S)


def measure(fleet, day):
    """Play a day. Returns all sizes at its end, and what it has written."""
    written_bytes = psutil.Process().io_counters().write_chars
    play_day(fleet, day)

    sizes = Counter({"KiB written in a day": (psutil.Process().io_counters().write_chars - written_bytes) // 1024})
    for name, node in fleet.nodes.items():
        sizes["metric series"] += len(fleet.metrics(name))
        asked = [StatsQuery(), NodesQuery(), TopQuery(), MapQuery()]
        for query in asked + [LoadQuery()] * (name in HOSTS):
            response = fleet.run(node.handle(calls.CALL_PREFIX + calls.encode(query)))
            sizes[f"response to {type(query).__name__}"] += response.count(b",")

        for file in fleet.directory.glob(f"{name}.*/**/*"):
            sizes["files"] += 1
            if file.name.endswith("provenance"):
                for line in file.read_bytes().splitlines()[1:]:
                    sizes[f"provenance: {re.search(rb'[a-z]+(?=.,)', line)[0].decode()}"] += line.count(b",")
            elif file.is_file():
                sizes[f"file {file.name.removeprefix(name).partition('-')[0]}"] += file.stat().st_size // 64

    sizes["descriptors"] = psutil.Process().num_fds()
    sizes["threads"] = threading.active_count()
    sizes["tasks"] = len(asyncio.all_tasks(fleet._loop))
    return sizes + fleet.do(lambda: table_sizes(fleet._loop))


def has_grown(name, daily_sizes):
    """Whether a size has risen in each period of `DAYS`, and ends clearly above its start.

    A row for each day does that. What the caches hold varies from day to day, and a bounded table levels off.
    """
    peaks = [max(daily_sizes[first : first + DAYS]) for first in range(0, len(daily_sizes), DAYS)]
    rises = [after - before for before, after in itertools.pairwise(peaks)]
    is_steady = min(rises) >= fmean(rises) / 2

    allowance = DAYS if name in EXACT_COUNTS else DAYS + peaks[0] / 4
    return is_steady and min(daily_sizes[-DAYS:]) > peaks[0] + allowance


def test_nothing_grows_from_n_to_4n_days(fleet, monkeypatch):
    for bound in BOUNDS:
        monkeypatch.setattr(bound.constant, bound.lowered)

    fleet.add_controller("controller")
    fleet.add_router("router")
    for name in HOSTS:
        add_host(fleet, name)
    fleet.start_engine(Vllm, "vllm", training_run="run")
    fleet.start_engine(Sglang, "sglang")

    days = [measure(fleet, day) for day in range(4 * DAYS)]

    daily_sizes = {name: [sizes[name] for sizes in days] for name in sorted(days[-1].keys() - VARYING)}
    grown = {name: sizes for name, sizes in daily_sizes.items() if has_grown(name, sizes)}
    print(f"{len(daily_sizes)} sizes", *(f"{name}: {sizes}" for name, sizes in grown.items()), sep="\n")
    assert grown == {}
    assert {bound.table for bound in BOUNDS} <= daily_sizes.keys(), "the list names only tables that exist"


def test_requests_leave_no_reference_cycles(fleet):
    """Nodes collect garbage rarely (`GC_THRESHOLDS`), so a cycle would keep the prompts of thousands of requests."""
    fleet.add_router("router")
    for name, kind in (*LASTING.items(), ("vllm2", Vllm), ("sglang2", Sglang)):
        add_host(fleet, name)
        fleet.start_engine(kind, name)
    fleet.pass_time(HOUR_S)

    def send_requests():
        for kind in (Vllm, Sglang):
            converse(fleet, kind, kind.model, cache_salt=str(random.random()))
            converse(fleet, kind, kind.model, hint={"label": "ticket", "keep_s": 600})
            assert fleet.ask("router", kind.model, "hello", stream=False)[0] == 200
        fleet.ask("router", "unknown", "hello")

    send_requests()  # opens the connections
    assert cyclic_garbage(send_requests) == {}

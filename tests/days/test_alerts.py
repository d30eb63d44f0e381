"""An ordinary day of eight hosts raises no alert, and faults do. promtool applies deploy/alerts.yaml to the metrics."""

import json
import random
import re
import shutil
import string
import subprocess
from collections import defaultdict

import pytest

from kvmesh.base.units import MIB
from tests.days.engines import Sglang, Vllm
from tests.deploy.support import DEPLOY
from tests.support.ports import free_port

pytestmark = [
    pytest.mark.long,
    pytest.mark.lockstep,
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("promtool") is None, reason="Debian's prometheus is not installed"),
]

RULES = DEPLOY / "alerts.yaml"
HOSTS = {f"{kind.__name__.lower()}{number}": kind for kind in (Vllm, Sglang) for number in range(4)}
ROUTERS = ("r0", "r1")
LONG_TOKENS = {Vllm: 100_000, Sglang: 100_000 // 16}
SETTINGS = {Vllm: {"tp": 8, "tokens_max": 100_000}, Sglang: {}}
MEMORY_BYTES = 16 * MIB
"""A third more than a long prompt, and less than an engine's own cache."""


def hosts(*numbers):
    return [name for name in HOSTS if int(name[-1]) in numbers]


class Day:
    """The agents with an even number have ``--engine``; the engines of the others come back at new URLs, as pods do."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.minutes = 0
        self.problems = []
        self._ports = {name: free_port() for name in hosts(0, 2)}
        self._series = defaultdict(dict)
        self._used_metrics = set(re.findall(r"kvmesh_\w+", RULES.read_text()))

    def add_agent(self, name):
        urls = (f"http://127.0.0.1:{self._ports[name]}",) if name in self._ports else ()
        self.fleet.add_agent(name, MEMORY_BYTES, MEMORY_BYTES, engines=urls)

    def start(self, name, **settings):
        kind = HOSTS[name.removeprefix("new-")]
        return self.fleet.start_engine(kind, name, self._ports.get(name), **SETTINGS[kind], **settings)

    def ask(self, model, tokens=600):
        prompt = "".join(random.choices(string.ascii_letters, k=tokens))
        return [self.fleet.ask(router, model, prompt)[0] for router in ROUTERS]

    def wait(self, minutes, *, has_traffic=True):
        """Let time pass, with a scrape at its start and at its end. Counters grow evenly in between."""
        for step in (1, minutes - 1):
            self.fleet.pass_time(60 * step)
            for kind in (Vllm, Sglang) if has_traffic else ():
                assert self.ask(kind.model) == [200, 200]

            self.minutes += step
            self._scrape(step)

    def _scrape(self, minutes):
        problems = self.fleet.problems()
        self.problems += problems
        for name in self.fleet.nodes:
            samples = [sample for sample in self.fleet.metrics(name, problems) if sample.name in self._used_metrics]
            for metric, labels, value, *_ in (("up", {}, 1), *samples):
                pairs = (f'{key}="{text}"' for key, text in (labels | {"job": "kvmesh", "instance": name}).items())
                values = self._series[f"{metric}{{{','.join(pairs)}}}"]
                before = min(values.get(self.minutes - minutes, value), value) if metric.endswith("_total") else value
                for back in range(minutes):
                    values[self.minutes - back] = value - (value - before) * back / minutes

    def alerts(self):
        """The alerts that have ever fired, each with its cause if it has one."""
        series = [
            {"series": name, "values": " ".join(str(values.get(minute, "stale")) for minute in range(self.minutes + 1))}
            for name, values in self._series.items()
        ]
        query = 'count by (alertname, cause) (max_over_time(ALERTS{alertstate="firing"}[2d]))'
        check = {"expr": query, "eval_time": f"{self.minutes}m", "exp_samples": []}
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
        path = self.fleet.directory / "day.json"
        path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))

        ran = subprocess.run(["promtool", "test", "rules", path], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        fired = re.findall(r'alertname="(\w+)"(?:, cause="(\w+)")?', ran.stdout.decode())
        assert bool(ran.returncode) == bool(fired), ran.stdout
        return {f"{name} {cause}".strip() for name, cause in fired}


def start_slowly(day):
    for name in HOSTS:
        day.add_agent(name)
    for name in hosts(0):
        day.start(name)
    for name in ROUTERS:
        day.fleet.add_router(name)
    day.wait(25)

    day.start("sglang1", listens=False)  # it compiles its kernels
    day.wait(20)
    day.fleet.engines["sglang1"].listen()
    for name in HOSTS.keys() - day.fleet.engines.keys():
        day.start(name)
    day.wait(60)


def fill_the_caches(day):
    for kind in (Vllm, Sglang) * 4:
        assert day.ask(kind.model, LONG_TOKENS[kind]) == [200, 200]
    day.wait(240)


def roll_out(day):
    """Another revision, and new agents, a host at a time."""
    for number in (3, 2, 1, 0):
        for name in hosts(number):
            day.fleet.end_engine(name)
            day.fleet.remove(name)
            day.add_agent(name)
        day.wait(20)

        for name in hosts(number):
            day.start(name, revision="2")
        day.wait(5)


def pause_and_update_weights(day):
    requests = {engine: engine.open_request() for engine in day.fleet.engines.values()}
    for engine in requests:
        engine.pause(True)
    day.wait(45, has_traffic=False)

    for engine, request in requests.items():
        engine.update_weights("step-1")
        engine.pause(False)
        engine.end_request(request)
    day.wait(180)


def unload_a_broken_adapter(day):
    for engine in day.fleet.engines.values():
        engine.adapters["broken"] = None
    day.wait(2)
    for _ in range(3 * len(HOSTS)):
        assert 200 not in day.ask("broken")
    day.wait(10)

    for engine in day.fleet.engines.values():
        engine.adapters.clear()
    day.wait(120)


def scale_down_and_up(day):
    for name in hosts(1, 2, 3):
        day.fleet.end_engine(name)
    for name in hosts(3):
        day.fleet.remove(name)
    day.wait(480)

    for name in hosts(3):
        day.add_agent(f"new-{name}")
    day.wait(20)
    for name in (*hosts(1, 2), *(f"new-{name}" for name in hosts(3))):
        day.start(name, revision="2")
    day.wait(24 * 60 - day.minutes)


def break_three_engines_of_each_kind(day):
    for name in hosts(0):
        day.fleet.engines[name].open_request()
    for name in hosts(1):
        day.fleet.end_engine(name, is_crash=True)
    for name in hosts(2):
        day.fleet.end_engine(name)
        day.start(name, refuses=True)
    day.wait(45)


def test_ordinary_day_raises_no_alert_but_a_hang_a_crash_and_a_refusal_do(fleet):
    fleet.add_controller("c")
    day = Day(fleet)
    for play in (
        start_slowly, fill_the_caches, roll_out, pause_and_update_weights, unload_a_broken_adapter,
        scale_down_and_up,
    ):  # fmt: skip
        play(day)
        assert [problem for problem in day.problems if problem["severity"] == "problem"] == [], play.__name__

    advice = {"memory_small", "disk_wear", "connector_warning"}
    passing = {"engine_absent", "engines_differ", "engine_failing"}
    assert {problem["cause"] for problem in day.problems} == advice | passing
    assert day.alerts() == set()

    break_three_engines_of_each_kind(day)
    faults = {"engine_stalled": hosts(0), "engine_down": hosts(1), "connector_refusal": hosts(2)}
    found = [problem for problem in fleet.problems() if problem["alerts"]]
    assert {(problem["cause"], node) for problem in found for node in problem["nodes"]} == {
        (cause, node) for cause, nodes in faults.items() for node in nodes
    }
    assert day.alerts() == {"KvmeshEngineSuspect", *(f"KvmeshProblem {cause}" for cause in faults)}

"""Each chore of docs/runbook.md, run as pasted on four hosts with real vLLM, has the effect that the page promises.

The tests share one cluster, and build on each other. The upgrade restarts an agent of this release:
tests/compat/test_upgrade.py has the upgrade from the last one.
"""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.hosts.cables import why_not
from tests.hosts.fleet import PROMPT, Fleet, vllm_on_cpu
from tests.support.answers import smollm2
from tests.support.waiting import wait_until
from tests.vllm.adapters import make_adapter

ROOT = Path(__file__).parents[2]
STEP = re.compile(r"^```bash\n# on (.+?)\n(.*?)^```", re.MULTILINE | re.DOTALL)
WITH_ADAPTERS = "--enable-lora --max-lora-rank 8"
ROUTER = "router:8080"


class Operator:
    """Pastes the page's commands, with values for its placeholders."""

    def __init__(self, fleet, folder):
        self.fleet = fleet
        self.adapter = folder / "adapter"
        self._engines = {}
        self._values = {
            "kvmesh run --": "VLLM_ALLOW_RUNTIME_LORA_UPDATING=1 kvmesh run --",
            "vllm serve": vllm_on_cpu(ROOT / "README.md"),
            "NEW_MODEL": str(smollm2(folder / "base", is_base=True)),
            "MODEL": f"{smollm2(folder / 'instruct')} {WITH_ADAPTERS}",
            "ADAPTER": str(self.adapter),
        }

    def paste(self, step):
        """The output of a step. One that starts or stops an engine returns when that has happened."""
        place, script = step
        host = "laptop" if place == "any host" else place
        values = self._values | {"ENGINE_PID": self._engines.get(host)}
        filled = re.sub("|".join(values), lambda found: values[found[0]], script)

        if "vllm serve" in script:
            self._engines[host] = self.fleet.start(host, filled)
            self.fleet.wait_for_engine(host)
            self.wait_until_up(host)
            return ""

        output = self.fleet.run(host, filled)
        print(f"{host}$ {script}{output}")
        if "ENGINE_PID" in script:
            self.fleet.wait_for_exit(host, self._engines.pop(host))
        return output

    def ask(self, command):
        return json.loads(self.fleet.run("laptop", f"kvmesh {command} --json", check=False))

    def wait_until_up(self, host):
        def states():
            nodes = [node for node in self.ask("nodes")["nodes"] if (node["name"], node["state"]) == (host, "alive")]
            return [engine["state"] for node in nodes for engine in node["engines"]]

        wait_until(lambda: "up" in states(), 60, f"the engine of {host} is up")

    def prefill(self, host, prompt, **fields):
        """Send a new prompt to an engine, and wait until the other hosts know of its chunks."""
        assert self.fleet.complete(f"{host}:8000", prompt=prompt, **fields) == 0
        self.fleet.run("laptop", "sleep 3")


def steps_of(chore):
    page = (ROOT / "docs/runbook.md").read_text()
    return STEP.findall(page.partition(f"\n## {chore}\n")[2].partition("\n## ")[0])


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    """The cluster of the quick start, with one engine."""
    if reason := why_not():
        pytest.skip(reason)

    with ExitStack() as stack:
        fleet = Fleet(stack)
        operator = Operator(fleet, tmp_path_factory.mktemp("runbook"))
        fleet.run("node1", "kvmesh init --join node1 --memory 1GiB")
        fleet.copy_configuration("node1", "router", "laptop")
        fleet.start("router", "kvmesh router")
        operator.paste(("node1", "kvmesh run -- vllm serve MODEL --served-model-name chat"))
        yield operator


def test_added_node_loads_what_another_has_prefilled(operator):
    start, check = steps_of("Add a node")
    operator.prefill("node1", PROMPT)

    operator.fleet.copy_configuration("node1", "node2")
    operator.paste(start)

    output = operator.paste(check)
    assert re.search(r"^node2 .* chat up ", output, re.MULTILINE)
    assert re.search(r"^node1 +node2 .* passed$", output, re.MULTILINE)
    assert operator.fleet.complete("node2:8000") >= 1024


def test_updated_adapter_is_shared_and_gets_no_chunk_of_the_old_one(operator):
    load, check = steps_of("Update adapters or weights")
    operator.adapter.mkdir()

    for version in (1, 2):
        make_adapter(operator.adapter, seed=version)
        operator.paste(load)
        operator.prefill("node1", PROMPT, model="support")
        assert operator.fleet.complete("node2:8000", model="support") >= 1024

    assert re.search(r"^support +2 ", operator.paste(check), re.MULTILINE), "both nodes count requests for it"


def test_rotation_replaces_the_key_and_the_token(operator):
    rotate, token = steps_of("Rotate the key")
    [old_key] = operator.ask("keys list")["keys"]

    operator.paste(rotate)
    operator.paste(token)

    [new_key] = operator.ask("keys list")["keys"]
    assert new_key["fingerprint"] != old_key["fingerprint"]
    assert new_key["primary_nodes"] == 3

    scrape = 'curl -sS --fail -H "Authorization: Bearer $(cat kvmesh-token)" node2:7952/metrics'
    assert "kvmesh_nodes" in operator.fleet.run("laptop", scrape)
    assert operator.fleet.complete(ROUTER, model="chat") >= 1024


def test_deleted_customer_has_no_hit_and_another_keeps_theirs(operator):
    [purge] = steps_of("Delete a customer")
    for salt in ("acme-7f3k", "other"):
        operator.prefill("node1", PROMPT, cache_salt=salt)
    assert operator.fleet.complete("node2:8000", cache_salt="acme-7f3k") >= 1024

    operator.paste(purge)

    assert operator.fleet.complete("node2:8000", cache_salt="acme-7f3k") == 0
    assert operator.fleet.complete("node2:8000", cache_salt="other") >= 1024


def test_clock_in_a_system_prompt_is_found_as_the_cause_of_misses(operator):
    [search] = steps_of("The hit rate has fallen")
    history = [{"role": "user", "content": PROMPT}]
    for minute in range(3):
        messages = [{"role": "system", "content": f"It is 09:0{minute}."}, *history]
        assert operator.fleet.post(ROUTER, "/v1/chat/completions", model="chat", messages=messages) == 0
        history += [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": f"Question {minute}?"}]

    assert "system_changed" in operator.paste(search)


def test_restarted_agent_keeps_its_engine_and_its_conversations(operator):
    restart, check = steps_of("Upgrade")
    prompt = f"before the upgrade {PROMPT}"
    operator.prefill("node2", prompt)

    served = 0
    with ThreadPoolExecutor(1) as thread:
        restarting = thread.submit(operator.paste, restart)
        while not restarting.done():
            operator.fleet.complete("node2:8000", prompt="meanwhile")
            served += 1
        restarting.result()
    assert served > 1

    operator.wait_until_up("node2")
    assert re.search(r"^node2 .* chat up ", operator.paste(check), re.MULTILINE)
    assert operator.fleet.complete("node1:8000", prompt=prompt) >= 1024


def test_removed_node_leaves_its_conversations_to_the_others(operator):
    stop, drain = steps_of("Remove a node")
    prompt = f"before the removal {PROMPT}"
    operator.prefill("node2", prompt)

    operator.paste(stop)
    assert operator.paste(drain).endswith("lost: nothing\n")

    assert operator.fleet.complete(ROUTER, prompt=prompt, model="chat") >= 1024


def test_new_model_is_routed_and_gets_no_chunk_of_the_old_one(operator):
    stop, start, check, purge = steps_of("Change a model")
    operator.paste(steps_of("Add a node")[0])

    operator.paste(stop)
    operator.paste(start)

    wait_until(lambda: '"chat-2"' in operator.paste(check), 30, "the router lists the new model")
    assert operator.fleet.complete(ROUTER, model="chat-2") == 0
    assert operator.fleet.complete(ROUTER, model="chat") >= 1024

    operator.paste(purge)
    assert operator.fleet.complete(ROUTER, model="chat") == 0
    assert operator.fleet.complete(ROUTER, model="chat-2") >= 1024

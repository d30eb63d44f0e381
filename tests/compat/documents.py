"""Collects the fields of the commands' ``--json`` output and of `Mesh`'s results, for the compatibility check."""

import json
import subprocess
from functools import cache, partial
from pathlib import Path

import kvmesh
from tests.compat.commands import ENVIRONMENT, FOLDER, SCRIPT, kvmesh_command
from tests.compat.fields import fields_of
from tests.compat.mesh import SPACE, TOKENS, JsonEngine, open_engine, start_node, tiny_model
from tests.mesh.engines.support import save_tiny_model
from tests.support.waiting import wait_until

COMMANDS = """
nodes: nodes --agent ONE
nodes: nodes --controller CONTROLLER
map: map --agent ONE
locate: locate PROMPT --agent ONE
route: route --tokens TOKENS --agent ONE
explain: explain PROMPT --agent ONE
last_gets: explain --last 9 --agent TWO
inspect: inspect PROMPT --agent ONE
top: top --agent ONE
breaks: breaks REQUESTS
replay: replay TRACE --nodes 2
bench crossover: bench crossover --link 10
get: get PROMPT --out OUT --agent ONE
put: put OUT PROMPT --agent TWO
pin: pin PROMPT --agent TWO
unpin: unpin PROMPT --agent TWO
evict: evict PROMPT --agent TWO
warm: warm TEXT --engine ENGINE --keep 10m --agent ONE
check: check MODEL TEXT --equal 0
purge: purge --all --dry-run --agent ONE
keys: keys list --agent SEALED
keygen: keygen
keygen FILE: keygen NEW
keygen --token: keygen --token KEY
keygen --reader: keygen --reader KEY
doctor: doctor --agent ONE --memory 16MiB --mesh-port 0 --gossip-port 0
doctor: doctor --peer GOSSIP
"""
"""One line per JSON output to check: its name in released.json, then the ``kvmesh`` arguments that print it. Uppercase
words are placeholders for files and addresses."""
OWN_PROCESS = {"agent", "controller", "router", "demo", "bench wire", "drain"}
"""Commands whose JSON output is checked separately from `COMMANDS`, because they need dedicated processes."""


def sources(ready):
    """A (name, origin, function that reads the fields) tuple for each JSON output, for `fields.compare_sources`."""
    files = {name: f"{FOLDER}/{name.lower()}" for name in ("OUT", "NEW", "TRACE", "REQUESTS")}
    values = files | {
        "PROMPT": f"--tokens {FOLDER}/tokens.json --space {FOLDER}/space.json",
        "TOKENS": f"{FOLDER}/tokens.json",
        "TEXT": f"{FOLDER}/text.txt",
        "MODEL": str(tiny_model()),
        "ENGINE": open_engine(JsonEngine),
        "KEY": f"{FOLDER}/gossip.key",
        "ONE": ready["one"]["socket"],
        "TWO": ready["two"]["socket"],
        "SEALED": ready["sealed"]["socket"],
        "CONTROLLER": ready["controller"]["mesh_address"],
        "GOSSIP": ready["two"]["gossip_address"],
    }

    running = [node for name, node in ready.items() if name != "static"]  # static membership: no gossip address
    found = [(f"ready line of {node['role']}s", node["name"], partial(fields_of, node)) for node in running]

    for line in COMMANDS.strip().splitlines():
        what, _, command = line.partition(": ")
        words = " ".join(values.get(word, word) for word in command.split())
        found.append((what, f"kvmesh {command} --json", partial(printed_fields, words.split())))

    calls = ("nodes", "map", "top", "stats of agents", "last_gets", "locate", "route", "explain")
    found += [
        (what, f"Mesh.{what.split()[0]}()", partial(returned_fields, values["TWO"], what.split()[0])) for what in calls
    ]
    found += [
        ("inspect", "Mesh.inspect()", partial(returned_fields, values["ONE"], "inspect")),
        ("checks.json", "kvmesh check", of_checks_file),
        ("bench wire", "kvmesh bench wire --json", of_bench_wire),
        ("drain", "kvmesh drain --json", of_drain),
    ]
    found.append(
        ("pings in stats", "static membership", partial(returned_fields, ready["static"]["socket"], "stats", "pings"))
    )
    return found


def printed_fields(arguments):
    result = kvmesh_command(*arguments, "--json")
    return fields_of(json.loads(result.stdout)) if result.stdout else {}


def returned_fields(socket, name, part=None):
    space = kvmesh.Namespace(**SPACE)
    chain = space.chain(TOKENS)
    arguments = {"locate": [chain], "inspect": [chain], "route": [space, chain], "explain": [space, chain]}
    with kvmesh.connect(socket) as mesh:
        document = getattr(mesh, name)(*arguments.get(name, []))
    return fields_of(document["discovery"][part] if part else document)


def of_checks_file():
    """The fields of checks.json, the results file of ``kvmesh check``, ignoring the keys that identify models."""
    content = json.loads(Path(ENVIRONMENT["XDG_STATE_HOME"], "kvmesh/checks.json").read_text())
    return fields_of(content | {"models": list(content["models"].values())})


@cache
def of_bench_wire():
    """The JSON fields of ``kvmesh bench wire``. Uses two new agents, because the benchmark fills their memory."""
    left = start_node("agent", "left", "--memory", "80MiB")
    right = start_node("agent", "right", "--memory", "80MiB", "--join", left["gossip_address"])
    with kvmesh.connect(left["socket"]) as here, kvmesh.connect(right["socket"]) as there:
        wait_until(lambda: all(len(mesh.nodes()["nodes"]) == 2 for mesh in (here, there)), 30, "they know each other")

    command = ["bench", "wire", "--size", "32MiB", "--wait", "60"]
    other = [SCRIPT, *command, "--peer", "left", "--agent", right["socket"]]
    with subprocess.Popen(other, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=ENVIRONMENT):
        return printed_fields([*command, "--peer", "right", "--agent", left["socket"]])


@cache
def of_drain():
    """The JSON fields of ``kvmesh drain``. Uses two new agents, because the drained agent exits."""
    staying = start_node("agent", "stays", "--memory", "16MiB")
    leaving = start_node("agent", "goes", "--memory", "16MiB", "--join", staying["gossip_address"])

    space = kvmesh.Namespace(**SPACE)
    with kvmesh.connect(leaving["socket"]) as mesh:
        wait_until(lambda: len(mesh.nodes()["nodes"]) == 2, 30, "they know each other")
        mesh.put(space, dict.fromkeys(space.chain(TOKENS), lambda _: None))
    return printed_fields(["drain", "--agent", leaving["socket"]])


def of_demo():
    model = save_tiny_model(Path(FOLDER, "model"), "Why?")
    command = [SCRIPT, "demo", "--json", "--model", model]
    found = fields_of(json.loads(subprocess.run(command, stdout=subprocess.PIPE, env=ENVIRONMENT).stdout))
    # The demo reads the cluster index without waiting for disk writes, so the disk tier may be missing.
    return {name: kind for name, kind in found.items() if ".tiers.disk" not in name}


def uncovered(flags):
    """The commands whose ``--json`` output is unchecked: listed in neither `COMMANDS` nor `OWN_PROCESS`."""
    known = [line.partition(": ")[2] for line in COMMANDS.strip().splitlines()]
    with_json = [
        command for command, command_flags in flags.items() if "--json" in command_flags and command not in OWN_PROCESS
    ]
    return {command for command in with_json if not any(f"{line} ".startswith(f"{command} ") for line in known)}

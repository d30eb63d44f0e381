"""The JSON documents that commands print and `Mesh` returns."""

import json
import subprocess
from functools import cache, partial
from pathlib import Path

import kvmesh
from tests.compat.commands import CLEAN, FOLDER, SCRIPT, kvmesh_command
from tests.compat.fields import fields_of
from tests.compat.mesh import SPACE, TOKENS, JsonEngine, begin, open_engine, tiny_model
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
"""The document, and what prints it. Words in capitals stand for files and addresses."""
ALONE = {"agent", "controller", "router", "demo", "bench wire", "drain"}
"""They have a process of their own."""


def sources(ready):
    """For `fields.compare_sources`."""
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
    running = [one for name, one in ready.items() if name != "static"]  # that one does not gossip
    found = [(f"ready line of {one['role']}s", one["name"], partial(fields_of, one)) for one in running]
    for line in COMMANDS.strip().splitlines():
        what, _, command = line.partition(": ")
        words = " ".join(values.get(word, word) for word in command.split())
        found.append((what, f"kvmesh {command} --json", partial(printed, words.split())))
    calls = ("nodes", "map", "top", "stats of agents", "last_gets", "locate", "route", "explain")
    found += [(what, f"Mesh.{what.split()[0]}()", partial(returned, values["TWO"], what.split()[0])) for what in calls]
    found += [
        ("inspect", "Mesh.inspect()", partial(returned, values["ONE"], "inspect")),
        ("checks.json", "kvmesh check", of_checks_file),
        ("bench wire", "kvmesh bench wire --json", of_bench_wire),
        ("drain", "kvmesh drain --json", of_drain),
    ]
    found.append(
        ("pings in stats", "static membership", partial(returned, ready["static"]["socket"], "stats", "pings"))
    )
    return found


def printed(arguments):
    done = kvmesh_command(*arguments, "--json")
    return fields_of(json.loads(done.stdout)) if done.stdout else {}


def returned(socket, name, part=None):
    space = kvmesh.Namespace(**SPACE)
    chain = space.chain(TOKENS)
    arguments = {"locate": [chain], "inspect": [chain], "route": [space, chain], "explain": [space, chain]}
    with kvmesh.connect(socket) as mesh:
        document = getattr(mesh, name)(*arguments.get(name, []))
    return fields_of(document["discovery"][part] if part else document)


def of_checks_file():
    """Its verdicts are named by their models, so they count as a list."""
    content = json.loads(Path(CLEAN["XDG_STATE_HOME"], "kvmesh/checks.json").read_text())
    return fields_of(content | {"models": list(content["models"].values())})


@cache
def of_bench_wire():
    """On two agents of their own, since it fills their memory."""
    left = begin("agent", "left", "--memory", "80MiB")
    right = begin("agent", "right", "--memory", "80MiB", "--join", left["gossip_address"])
    with kvmesh.connect(left["socket"]) as here, kvmesh.connect(right["socket"]) as there:
        wait_until(lambda: all(len(one.nodes()["nodes"]) == 2 for one in (here, there)), 30, "they know each other")
    command = ["bench", "wire", "--size", "32MiB", "--wait", "60"]
    other = [SCRIPT, *command, "--peer", "left", "--agent", right["socket"]]
    with subprocess.Popen(other, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=CLEAN):
        return printed([*command, "--peer", "right", "--agent", left["socket"]])


@cache
def of_drain():
    """On two agents of their own, since one exits."""
    stays = begin("agent", "stays", "--memory", "16MiB")
    goes = begin("agent", "goes", "--memory", "16MiB", "--join", stays["gossip_address"])
    space = kvmesh.Namespace(**SPACE)
    with kvmesh.connect(goes["socket"]) as mesh:
        wait_until(lambda: len(mesh.nodes()["nodes"]) == 2, 30, "they know each other")
        mesh.put(space, dict.fromkeys(space.chain(TOKENS), lambda _: None))
    return printed(["drain", "--agent", goes["socket"]])


def of_demo():
    model = save_tiny_model(Path(FOLDER, "model"), "Why?")
    command = [SCRIPT, "demo", "--json", "--model", model]
    found = fields_of(json.loads(subprocess.run(command, stdout=subprocess.PIPE, env=CLEAN).stdout))
    # The demo takes its map without waiting for the disk's writes.
    return {name: kind for name, kind in found.items() if ".tiers.disk" not in name}


def forgotten(flags):
    """Commands that are not in the table above."""
    known = [line.partition(": ")[2] for line in COMMANDS.strip().splitlines()]
    with_json = [command for command, has in flags.items() if "--json" in has and command not in ALONE]
    return {command for command in with_json if not any(f"{one} ".startswith(f"{command} ") for one in known)}

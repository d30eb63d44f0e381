"""Checks that shell scripts written for earlier releases still work. Each `use_*` function mimics such a script."""

import json
import os
from pathlib import Path

import kvmesh
from tests.compat.commands import FOLDER, check, document, kvmesh_command, start
from tests.compat.mesh import MEMBERS
from tests.support.waiting import wait_until

TOML = """
name = "from-file"
bind = "127.0.0.1"
mesh-port = 0
gossip_port = 0
http-port = 0
join = ["{peer}"]
log-level = "error"
membership = "gossip"
advertise = "127.0.0.1"
advertise-mesh-port = 0
profile = "local"
label = "l"
key-file = "{folder}/gossip.key"
insecure = false
bulk = "clear"
state-dir = "{folder}/state"
map-entries = 1000

[agent]
memory = "32MiB"
socket = "{folder}/f.sock"
socket-group = {group}
transports = "shm,zmq"
engine = "http://127.0.0.1:9"
engine-events = ["ipc://{folder}/events"]
engine-space = "{folder}/space.json"
keep-share = 0.25
disk = ["{folder}/f.disk:1MiB"]
disk-write = "all"
shutdown-s = 5

[controller]
name = "other"
"""
VARIABLES = {
    "NAME": "from-variable",
    "BIND": "127.0.0.1",
    "MESH_PORT": "0",
    "GOSSIP_PORT": "0",
    "HTTP_PORT": "off",
    "JOIN": "127.0.0.1:9 127.0.0.1:9",
    "MEMBERSHIP": "gossip",
    "ADVERTISE": "127.0.0.1",
    "ADVERTISE_MESH_PORT": "0",
    "PROFILE": "lan",
    "LABEL": "l",
    "KEY_FILE": "{folder}/gossip.key",
    "INSECURE": "0",
    "BULK": "sealed",
    "STATE_DIR": "{folder}",
    "MAP_ENTRIES": "1000",
    "MEMORY": "16MiB",
    "SOCKET": "{folder}/v.sock",
    "TRANSPORTS": "zmq",
    "ENGINE": "http://127.0.0.1:9",
    "ENGINE_EVENTS": "ipc://{folder}/events",
    "ENGINE_SPACE": "{folder}/space.json",
    "KEEP_SHARE": "0.25",
    "DISK": "{folder}/v.disk:1MiB",
    "DISK_WRITE": "all",
    "SHUTDOWN_S": "5",
    "LOG_LEVEL": "error",
}


def use_commands(socket, controller):
    import torch
    from safetensors.torch import load_file, save_file

    tensors = {f"chunk.{index}.kv": torch.full((2, 2, 2, 16, 8), float(index)) for index in range(2)}
    save_file(tensors, f"{FOLDER}/in.safetensors")
    with open(f"{FOLDER}/t.json", "w") as file:
        json.dump(list(range(7000, 7040)), file)
    with open(f"{FOLDER}/s.json", "w") as file:
        json.dump(
            {
                "model": "m",
                "revision": "1",
                "dtype": "float32",
                "layers": 2,
                "kv_heads": 2,
                "head_dim": 8,
                "layout": "torch",
                "chunk_tokens": 16,
                "shard": [0, 1],
                "tenant": "",
                "tensors": {},
            },
            file,
        )

    prompt = ["--tokens", f"{FOLDER}/t.json", "--space", f"{FOLDER}/s.json"]
    here = ["--agent", socket]
    out = f"{FOLDER}/out.safetensors"
    document("get", *prompt, "--out", out, "--deadline", "0.1", *here, exits=1)
    stored = document("put", f"{FOLDER}/in.safetensors", *prompt, "--ttl", "600", *here).get("stored")
    check(stored == 2, f"`kvmesh put` stores {stored} of 2 chunks")
    check(document("get", *prompt, "--out", out, *here).get("found") == 2, "`kvmesh get` does not find 2 chunks")
    same = all(torch.equal(load_file(out)[name], tensor) for name, tensor in tensors.items())
    check(same, "the file of `kvmesh get` has not what was put")
    document("locate", *prompt, *here)

    keys = load_metadata(out)["keys"].split()
    check(document("pin", *prompt, *here).get("pinned") == 2, "`kvmesh pin`")
    check(document("unpin", "--key", keys[0], "--key", keys[1], *here).get("unpinned") == 2, "`kvmesh unpin --key`")
    kept = document("pin", *prompt, "--keep", "10m", "--label", "handbook", *here).get("pinned")
    rows = document("inspect", "--label", "handbook", *here).get("chunks", [])
    check(kept == 2 and [row["kept"] for row in rows] == [True] * 2, f"`kvmesh pin --keep --label` gives {rows}")

    check(document("evict", *prompt, *here).get("evicted") == 2, "`kvmesh evict`")
    document("locate", *prompt, *here, exits=1)

    for where in (here, ["--controller", controller]):
        wait_until(lambda: names_of(document("nodes", *where)) == MEMBERS, 30, "`kvmesh nodes` has all")  # noqa: B023

    document("bench", "crossover", "--model", "Llama-3.1-8B", "--link", "10", "--prefill", "5000")
    for policy in ("kvmesh", "round-robin", "least-loaded", "longest-prefix", "dynamo", "sglang"):
        document("replay", f"{FOLDER}/trace", "--policy", policy)
    document("replay", f"{FOLDER}/trace", "--disk", "100", "--disk-rate", "3", "--disk-write", "all")

    found = kvmesh_command("nodes", env={"KVMESH_SOCKET": socket})
    check(found.returncode == 0, f"`kvmesh nodes` does not read KVMESH_SOCKET: {found.stderr}")
    check(kvmesh_command("nodes", "--agent", f"{FOLDER}/none.sock").returncode == 2, "an error does not exit 2")
    check(kvmesh_command("--version").stdout.startswith("kvmesh "), "`kvmesh --version`")


def use_disk():
    """Check that chunks on disk survive an agent's restart. Needs the files that `use_commands` writes."""
    flags = ["--mesh-port", 0, "--gossip-port", 0, "--http-port", "off", "--memory", "16MiB", "--state-dir", FOLDER]
    flags += ["--socket", f"{FOLDER}/d.sock", "--disk", f"{FOLDER}/d.disk:1MiB", "--disk-write", "all"]
    prompt = ["--tokens", f"{FOLDER}/t.json", "--space", f"{FOLDER}/s.json", "--agent", f"{FOLDER}/d.sock"]

    _, stop = start("agent", *flags, "--shutdown-s", 10)
    document("put", f"{FOLDER}/in.safetensors", *prompt)
    with kvmesh.connect(f"{FOLDER}/d.sock") as mesh:
        wait_until(lambda: mesh.stats()["disk"]["written"] == 2, 20, "the chunks are written")
    stop()

    _, stop = start("agent", *flags)
    wait_until(lambda: kvmesh_command("inspect", *prompt).returncode == 0, 20, "the agent has opened its disk")
    tiers = [row["tier"] for row in document("inspect", *prompt)["chunks"]]
    found = document("get", *prompt, "--out", f"{FOLDER}/d.safetensors", "--deadline", 10).get("found")
    stop()
    check(tiers == ["disk"] * 2 and found == 2, f"after a restart, chunks are in {tiers}, and a get finds {found}")


def names_of(nodes):
    return {node["name"] for node in nodes["nodes"]}


def load_metadata(path):
    from safetensors import safe_open

    with safe_open(path, framework="pt") as file:
        return file.metadata()


def use_settings(peer):
    """Start agents from a TOML file, environment variables and flags, and check their precedence.

    `peer` is the gossip address for the TOML file's ``join`` setting.
    """
    Path(FOLDER, "all.toml").write_text(TOML.format(folder=FOLDER, peer=peer, group=os.getgid()))
    ready, stop = start("agent", "--config", f"{FOLDER}/all.toml")
    check(ready["name"] == "from-file" and ready["memory_bytes"] == 32 << 20, f"the TOML file's values: {ready}")
    check(os.stat(ready["socket"]).st_mode & 0o060, "socket-group in the TOML file does nothing")
    wait_until(Path(FOLDER, "f.disk/kvmesh").exists, 20, "the agent opens the disk of the TOML file")
    kept = Path(FOLDER, "state")
    wait_until(lambda: kept.exists() and list(kept.iterdir()), 20, "the agent joins with its key, and keeps its peers")
    stop()

    ready, stop = start(
        "agent",
        "--name",
        "from-flag",
        env={"KVMESH_CONFIG": f"{FOLDER}/all.toml", "KVMESH_NAME": "from-variable", "KVMESH_MEMORY": "48MiB"},
    )
    stop()
    check(ready["name"] == "from-flag", "a flag does not win over its variable")
    check(ready["memory_bytes"] == 48 << 20, "a variable does not win over the file")

    variables = {f"KVMESH_{name}": value.format(folder=FOLDER) for name, value in VARIABLES.items()}
    ready, stop = start("agent", env=variables)
    wait_until(Path(FOLDER, "v.disk/kvmesh").exists, 20, "the agent opens the disk of KVMESH_DISK")
    stop()
    check(ready["name"] == "from-variable" and ready["socket"] == f"{FOLDER}/v.sock", f"the variables' values: {ready}")

    Path(FOLDER, "router.toml").write_text(f'[router]\ntrace = "{FOLDER}/recorded.jsonl"\n')
    _, stop = start("router", "--config", f"{FOLDER}/router.toml", "--port", "0")
    wait_until(Path(FOLDER, "recorded.jsonl").exists, 20, "the router opens the trace of the TOML file")
    stop()


def use_gossip_keys(socket):
    """Rotate the cluster key of a cluster with encrypted gossip."""
    old, new = Path(f"{FOLDER}/gossip.key").read_text().strip(), document("keygen")["key"]
    for step in (["install", new], ["use", new], ["remove", old], ["list"]):
        found = document("keys", *step, "--agent", socket)
    check(len(found["keys"]) == 1, f"after a rotation `kvmesh keys list` has {len(found['keys'])} keys")

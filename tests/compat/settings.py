"""Collects the TOML settings, their types and the choices of enumerated flags, for the compatibility check.

No node starts here. Each setting gets an invalid value, which kvmesh must reject. This also detects a setting that is
parsed but never passed on. A command whose settings are all accepted stops at a missing key file.
"""

import json
import re
from functools import partial
from pathlib import Path

from tests.compat.commands import FOLDER, kvmesh_command
from tests.compat.fields import joined, kind_of
from tests.compat.flags import flags_in, help_of

COMMANDS = ("agent", "controller", "router")
FILE = Path(FOLDER, "settings.toml")
MISSING_KEY_FILE = ("--key-file", f"{FOLDER}/none.key")
INVALID = {
    "name": ["a b"],
    "bind": ["no such interface"],
    "mesh-port": [99999],
    "gossip-port": [99999],
    "http-port": [99999, "x"],
    "join": ["x", ["x"]],
    "membership": ["x"],
    "advertise": ["x"],
    "advertise-mesh-port": [99999],
    "profile": ["x"],
    "label": ["x" * 256],
    "bulk": ["x"],
    "map-entries": [0],
    "log-level": ["x"],
    "memory": ["x", 1],
    "socket": ["x" * 256],
    "transports": ["x"],
    "engine-events": ["x", ["x"]],
    "engine-space": ["x"],
    "engine": ["x", ["x"]],
    "keep-share": [2, 1.5],
    "disk": ["x", ["x"]],
    "disk-write": ["x"],
    "shutdown-s": [-1, -1.5],
    "port": [99999],
    "backend": ["x", ["x"]],
    "max-wait": [-1, -1.5],
    "gateway-port": [99999],
    "log-format": ["x"],
    "nixl-plugin": ["x"],
    "nixl-devices": ["a b"],
    "nixl-rails": [-1],
    "prefill-tokens": [-1],
    "body-memory": ["x"],
    "quota": ["x", ["x"]],
    "quota-by": ["x"],
    "stall-timeout": [-1, -1.5],
    "trace-size": ["x"],
}
USED_LATE = {"key-file": ["x"], "state-dir": ["x"], "socket-group": ["x", 1], "trace": [f"{FOLDER}/x"]}
"""Settings that a node does not validate before it reads its key file, where this module's commands always fail.
`shell.use_settings` checks their effects instead."""
SWITCHES = {
    name: [True]
    for name in (
        "insecure", "gateway-tls", "http-loopback", "huge-pages", "control-all", "access-log", "cache-node",
        "no-breaks", "no-second-copies", "sort-tools", "ephemeral-disks",
    )
}  # fmt: skip
"""Boolean settings. They are checked through `--help`, which shows a value from the TOML file as the flag's default."""
VALUES = {
    "profile": "lan wan local memberlist-lan",
    "membership": "gossip static",
    "bulk": "sealed clear",
    "log-level": "debug info warning error",
    "transports": "zmq shm,zmq nixl,zmq shm,nixl,zmq",
    "http-port": "off 0",
    "disk-write": "asked all",
    "log-format": "text json",
    "quota-by": "tenant salt",
    "nixl-plugin": "ucx libfabric",
}


def sources():
    """(name, origin, function that reads the fields) tuples for `fields.compare_sources`: each command's TOML settings,
    and the choices of enumerated flags."""
    found = [(f"TOML: [{name}]", f"kvmesh {name} --config", partial(names_in, name)) for name in COMMANDS]
    return [*found, ("values of flags", "kvmesh agent", accepted_choices)]


def names_in(command):
    """{name: JSON type} of the settings that a command reads from its TOML table."""
    found = {}
    for name, values in (INVALID | USED_LATE | SWITCHES).items():
        if applied := [value for value in values if is_applied(command, name, value)]:
            found[name] = joined(*map(kind_of, applied))
    return found


def accepted_choices():
    flags = [(f"--{name}", value) for name, values in VALUES.items() for value in values.split()]
    return {" ".join(flag): "string" for flag in flags if rejected_flag("agent", *flag) == "key-file"}


def uncovered(flags):
    """The node flags that have an environment variable, but no test value in `INVALID`, `USED_LATE` or `SWITCHES`.

    ``--config`` and ``--agent``, an alias of ``--socket``, are exempt.
    """
    found = {flag for command in COMMANDS for flag, (_, variable, *_) in flags[command].items() if variable}
    return found - {f"--{name}" for name in ("config", "agent", *INVALID, *USED_LATE, *SWITCHES)}


def is_applied(command, name, value):
    """Whether a value in the TOML file reaches the code that uses the setting."""
    FILE.write_text(f"[{command}]\n{name} = {json.dumps(value)}\n")
    if name in SWITCHES:
        return flags_in(help_of(command, "--config", FILE) or "").get(f"--{name}", [None] * 3)[2] == "True"
    flag = rejected_flag(command, "--config", FILE)
    return flag not in (None, "config") and (flag == "key-file") == (name in USED_LATE)


def rejected_flag(command, *flags):
    """Run a command that must fail, and return the flag that its error message names."""
    errors = kvmesh_command(command, *flags, *MISSING_KEY_FILE).stderr  # plain text, or JSON with --log-format json
    match = re.search(r'(?:^kvmesh: |"message": ")--([a-z-]+)', errors, re.MULTILINE)
    return match and match[1]

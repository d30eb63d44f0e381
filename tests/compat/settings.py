"""The names in the TOML file, with the kinds of their values, and the values of the flags that have a few.

No process starts here. Each setting gets a value that is refused, and what kvmesh says then names it. So a setting that
is read but forgotten on its way is found, too. What is not refused meets a key file that is not there.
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
STOP = ("--key-file", f"{FOLDER}/none.key")
REFUSED = {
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
}
TAKEN = {"key-file": ["x"], "state-dir": ["x"], "socket-group": ["x", 1]}
"""Their values are used too late for this. `shell.use_settings` sees what they do."""
SWITCHES = {
    name: [True]
    for name in (
        "insecure", "gateway-tls", "http-loopback", "huge-pages", "control-all", "access-log", "cache-node",
        "no-breaks", "no-second-copies", "sort-tools", "ephemeral-disks",
    )
}  # fmt: skip
"""Help tells what they are in the file."""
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
    """For `fields.compare_sources`."""
    found = [(f"TOML: [{name}]", f"kvmesh {name} --config", partial(names_in, name)) for name in COMMANDS]
    return [*found, ("values of flags", "kvmesh agent", values_taken)]


def names_in(command):
    """{name: kind} of the command's table in the file."""
    found = {}
    for name, values in (REFUSED | TAKEN | SWITCHES).items():
        if taken := [value for value in values if arrives(command, name, value)]:
            found[name] = joined(*map(kind_of, taken))
    return found


def values_taken():
    flags = [(f"--{name}", value) for name, values in VALUES.items() for value in values.split()]
    return {" ".join(flag): "string" for flag in flags if refused("agent", *flag) == "key-file"}


def forgotten(flags):
    """Flags with a variable that are not in the tables above. ``--agent`` is another name of ``--socket``."""
    found = {flag for command in COMMANDS for flag, (_, variable, *_) in flags[command].items() if variable}
    return found - {f"--{name}" for name in ("config", "agent", *REFUSED, *TAKEN, *SWITCHES)}


def arrives(command, name, value):
    """Whether `value` gets from the file to where it is used."""
    FILE.write_text(f"[{command}]\n{name} = {json.dumps(value)}\n")
    if name in SWITCHES:
        return flags_in(help_of(command, "--config", FILE) or "").get(f"--{name}", [None] * 3)[2] == "True"
    flag = refused(command, "--config", FILE)
    return flag not in (None, "config") and (flag == "key-file") == (name in TAKEN)


def refused(command, *flags):
    """The flag that the error is about."""
    errors = kvmesh_command(command, *flags, *STOP).stderr  # a log record under --log-format json
    said = re.search(r'(?:^kvmesh: |"message": ")--([a-z-]+)', errors, re.MULTILINE)
    return said and said[1]

"""What the checks share: their findings, and kvmesh's commands on free ports and in a folder of their own."""

import atexit
import contextlib
import functools
import io
import json
import os
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import entry_points
from pathlib import Path
from unittest import mock

import typer.main

failures = []
checks = 0


def check(good, sentence):
    global checks
    checks += 1
    if not good:
        failures.append(sentence)
        print("NOT KEPT:", sentence, flush=True)
    return good


FOLDER = tempfile.mkdtemp(prefix="kvmesh-compat-")
atexit.register(shutil.rmtree, FOLDER, ignore_errors=True)
CLEAN = {name: value for name, value in os.environ.items() if not name.startswith("KVMESH_")}
CLEAN["XDG_STATE_HOME"] = f"{FOLDER}/home"  # `kvmesh check` writes there
SCRIPT = Path(sys.executable).with_name("kvmesh")


command_tree = functools.cache(typer.main.get_command)
"""Made once: that takes longer than most commands."""


@functools.cache
def entry_point():
    return next(iter(entry_points(group="console_scripts", name="kvmesh"))).load()


def kvmesh_command(*arguments, env=None):
    """One that ends by itself. It runs in this process, by the function that the script calls: that is quicker."""
    out, err = io.StringIO(), io.StringIO()
    with (
        mock.patch.dict(os.environ, {**CLEAN, **(env or {})}, clear=True),
        mock.patch("typer.main.get_command", command_tree),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        code = entry_point()([str(one) for one in arguments])
    return subprocess.CompletedProcess(arguments, code, out.getvalue(), err.getvalue())


def document(*arguments, exits=0, **kwargs):
    """What a command prints with --json."""
    done = kvmesh_command(*arguments, "--json", **kwargs)
    words = f"`kvmesh {' '.join(map(str, arguments))} --json`"
    check(done.returncode == exits, f"{words} exits {done.returncode}, not {exits}: {done.stderr.strip()}")
    with contextlib.suppress(ValueError):
        return json.loads(done.stdout)
    check(False, f"{words} prints no JSON document: {done.stdout[:100]!r}")
    return {}


running = []


@atexit.register
def end_all():
    for process in running:
        process.terminate()
    for process in running:
        process.wait(20)


def start(kind, *arguments, env=None):
    """A long-running command. Returns its ready line, and what ends it."""
    log = Path(tempfile.mkstemp(dir=FOLDER, suffix=f".{kind}.log")[1])
    process = subprocess.Popen(
        [SCRIPT, kind, *map(str, arguments), "--json"],
        stdout=subprocess.PIPE,
        stderr=log.open("a"),
        text=True,
        env={**CLEAN, **(env or {})},
    )

    def end():
        process.terminate()
        process.wait(20)

    running.append(process)
    line = process.stdout.readline()
    if not line:
        sys.exit(f"NOT KEPT: `kvmesh {kind} {' '.join(map(str, arguments))}` does not start:\n{log.read_text()}")
    return json.loads(line), end


def has(found, fields, what):
    missing = [name for name in fields if name not in found]
    check(not missing, f"{what} lacks {', '.join(missing)}")

"""Records the results of the compatibility checks, and runs kvmesh's commands with a temporary state directory."""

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


def check(passed, message):
    global checks
    checks += 1
    if not passed:
        failures.append(message)
        print("NOT KEPT:", message, flush=True)
    return passed


FOLDER = tempfile.mkdtemp(prefix="kvmesh-compat-")
atexit.register(shutil.rmtree, FOLDER, ignore_errors=True)
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVMESH_")}
ENVIRONMENT["XDG_STATE_HOME"] = f"{FOLDER}/home"  # `kvmesh check` stores its results here
SCRIPT = Path(sys.executable).with_name("kvmesh")


command_tree = functools.cache(typer.main.get_command)
"""Typer's command tree builder, cached because building the tree takes longer than running most commands."""


@functools.cache
def entry_point():
    return next(iter(entry_points(group="console_scripts", name="kvmesh"))).load()


def kvmesh_command(*arguments, env=None):
    """Run a short-lived ``kvmesh`` command in this process, which is faster than starting a subprocess."""
    out, err = io.StringIO(), io.StringIO()
    with (
        mock.patch.dict(os.environ, {**ENVIRONMENT, **(env or {})}, clear=True),
        mock.patch("typer.main.get_command", command_tree),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        code = entry_point()([str(argument) for argument in arguments])
    return subprocess.CompletedProcess(arguments, code, out.getvalue(), err.getvalue())


def document(*arguments, exits=0, **kwargs):
    """Run a command with --json, check its exit code, and return the parsed output."""
    result = kvmesh_command(*arguments, "--json", **kwargs)
    command = f"`kvmesh {' '.join(map(str, arguments))} --json`"
    check(result.returncode == exits, f"{command} exits {result.returncode}, not {exits}: {result.stderr.strip()}")
    with contextlib.suppress(ValueError):
        return json.loads(result.stdout)
    check(False, f"{command} prints no JSON document: {result.stdout[:100]!r}")
    return {}


running = []


@atexit.register
def stop_all():
    for process in running:
        process.terminate()
    for process in running:
        process.wait(20)


def start(kind, *arguments, env=None):
    """Start an agent, controller or router as a subprocess.

    Returns the JSON line that the process prints once it is ready (parsed), and a function that stops the process.
    """
    log = Path(tempfile.mkstemp(dir=FOLDER, suffix=f".{kind}.log")[1])
    process = subprocess.Popen(
        [SCRIPT, kind, *map(str, arguments), "--json"],
        stdout=subprocess.PIPE,
        stderr=log.open("a"),
        text=True,
        env={**ENVIRONMENT, **(env or {})},
    )

    def stop():
        process.terminate()
        process.wait(20)

    running.append(process)
    line = process.stdout.readline()
    if not line:
        sys.exit(f"NOT KEPT: `kvmesh {kind} {' '.join(map(str, arguments))}` does not start:\n{log.read_text()}")
    return json.loads(line), stop


def has(found, fields, what):
    missing = [name for name in fields if name not in found]
    check(not missing, f"{what} lacks {', '.join(missing)}")

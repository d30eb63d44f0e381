"""Names that programs of 0.1.0 import from modules that have moved since, and a module that they run."""

import subprocess
import sys

import pytest

import kvmesh
from kvmesh.host import host_facts
from kvmesh.keys import Namespace


def test_moved_names_keep_their_old_import_paths() -> None:
    assert Namespace is kvmesh.Namespace
    assert host_facts().cpus >= 1


@pytest.mark.slow  # a process
def test_the_commands_run_as_a_module() -> None:
    done = subprocess.run([sys.executable, "-m", "kvmesh.cli", "--version"], capture_output=True, text=True)
    assert done.stdout.startswith("kvmesh "), done.stderr

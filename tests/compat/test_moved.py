"""The import paths and the ``python -m`` entry point of release 0.1.0 still work, although their modules have moved."""

import subprocess
import sys

import pytest

import kvmesh
from kvmesh.host import host_facts
from kvmesh.keys import Namespace


def test_moved_names_keep_their_old_import_paths() -> None:
    assert Namespace is kvmesh.Namespace
    assert host_facts().cpus >= 1


@pytest.mark.slow  # starts a process
def test_cli_runs_as_python_m_kvmesh_cli() -> None:
    done = subprocess.run([sys.executable, "-m", "kvmesh.cli", "--version"], capture_output=True, text=True)
    assert done.stdout.startswith("kvmesh "), done.stderr

"""The source of the released commit, for tests that run it beside today's."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

RELEASED = "50b9dfe"
ROOT = Path(__file__).parents[2]


def extract(folder, *paths):
    """These paths of the released commit, in `folder`. Skips the test in a clone that lacks it."""
    ran = subprocess.run(["git", "-C", ROOT, "archive", RELEASED, *paths], capture_output=True)
    if ran.returncode:
        pytest.skip(f"this clone lacks the commit {RELEASED}")
    with tarfile.open(fileobj=io.BytesIO(ran.stdout)) as archive:
        archive.extractall(folder)
    return folder


def environment(folder):
    """The variables with which Python imports the released kvmesh, if it does not run in this repository's root."""
    extract(folder, "mesh", "transport", "discovery")
    for old, new in (("mesh", "kvmesh"), ("transport", "kvmesh/transport"), ("discovery", "kvmesh/discovery")):
        (folder / old).rename(folder / new)
    return {"PYTHONPATH": str(folder)}

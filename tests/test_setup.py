"""Which Python ``make`` puts into ``.venv``."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("make"), reason="make is not installed")]

# It stands for an interpreter of one version, and only records what would be installed.
PYTHON = """#!{real} -S
import os, shutil, sys, sysconfig
sysconfig.get_paths()  # those of the real version
sys.version_info = {version}
sys.executable = __file__
if sys.argv[1:3] == ["-m", "venv"]:
    shutil.rmtree(".venv", ignore_errors=True)
    os.makedirs(".venv/bin")
    os.symlink(__file__, ".venv/bin/python")
elif "-c" in sys.argv:
    sys.modules["ensurepip"] = sys
    exec(sys.argv[-1])
"""
# pyenv's shims fail in a folder whose .python-version names a version that it lacks.
SHIM = '#!/bin/sh\ntest ! -e .python-version && exec "{target}" "$@"\n'


def write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


def add_python(path, minor):
    real = os.path.realpath(sys.executable)
    return write_program(path, PYTHON.format(real=real, version=(3, minor, 0)))


@pytest.fixture
def project(tmp_path):
    for name in ("Makefile", "setup.mk", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, tmp_path)

    (tmp_path / "bin").mkdir()
    for name in ("bash", "cat", "echo", "flock", "grep", "make", "mkdir", "touch", "uname"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    return tmp_path


def make_venv(project):
    environment = {"PATH": str(project / "bin")}
    return subprocess.run(["make", ".venv/.made/venv"], cwd=project, env=environment, capture_output=True, text=True)


def chosen(project):
    done = make_venv(project)
    assert done.returncode == 0, done.stderr
    return (project / ".venv/bin/python").resolve().name


@pytest.mark.parametrize(("minors", "best"), [([11, 12, 14, 15], 14), ([11, 15], 15), ([11, 12], 12)])
def test_make_prefers_the_projects_python_and_accepts_any_supported_one(project, minors, best):
    for minor in minors:
        add_python(project / f"bin/python3.{minor}", minor)
    assert chosen(project) == f"python3.{best}"


def test_make_finds_a_python_of_pyenv_that_lacks_the_projects_version(project):
    write_program(project / "bin/python3", SHIM.format(target=add_python(project / "pyenv/python3.15", 15)))
    assert chosen(project) == "python3.15"


@pytest.mark.parametrize(("minor", "kept"), [(11, False), (12, True)])
def test_venv_is_replaced_only_if_its_python_is_unsupported(project, minor, kept):
    add_python(project / "bin/python3.14", 14)
    add_python(project / ".venv/bin/python", minor)
    (project / ".venv/.made").mkdir()
    for stamp in ("venv", "torch"):
        (project / ".venv/.made" / stamp).touch()

    assert chosen(project) == ("python" if kept else "python3.14")
    assert (project / ".venv/.made/torch").exists() == kept


def test_without_a_supported_python_make_says_so_and_deletes_nothing(project):
    add_python(project / "bin/python3", 11)
    old = add_python(project / ".venv/bin/python", 11)

    assert "Python 3.12 or newer" in make_venv(project).stderr
    assert old.exists()

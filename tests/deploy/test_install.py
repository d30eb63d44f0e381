"""Package versioning, pip upgrades and the plain install, tested on a copy of the source in its own git repository."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tarfile
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.deploy.support import ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")]
GIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", "-c", "commit.gpgsign=false")


def run(*command: object, cwd: Path | None = None, **variables: str) -> str:
    done = subprocess.run(
        [*map(str, command)], cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def commit(source: Path) -> str:
    """Make an empty commit, and return the package version expected from it."""
    run(*GIT, "commit", "--allow-empty", "--message", "A change", cwd=source)
    hashes = run("git", "log", "--format=%H", cwd=source).split()
    return f"0.2.0+{len(hashes)}.g{hashes[0][:7]}"


def version_of(source: Path, **variables: str) -> str:
    return run(sys.executable, "setup.py", "--version", cwd=source, **variables)


def put_get(venv: Path, socket: Path) -> str:
    """Run that example with the kvmesh in `venv`. It borrows the tests' torch, as a user would have an engine's."""
    libraries = [sysconfig.get_path("purelib", vars={"base": base}) for base in (venv, sys.prefix)]
    variables = {"KVMESH_SOCKET": str(socket), "PYTHONPATH": os.pathsep.join(libraries)}
    return run(venv / "bin/python", ROOT / "examples/put_get.py", cwd=venv, **variables)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    folder = tmp_path / "source"
    for name in ("mesh", "transport", "discovery"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    setup = folder / "setup.py"
    setup.write_text(re.sub(r'RELEASE = ".*"', 'RELEASE = "0.2.0"', setup.read_text()))
    run("git", "init", cwd=folder)
    run("git", "add", ".", cwd=folder)
    commit(folder)
    return folder


@pytest.mark.long  # builds the package
def test_version_is_derived_from_git_commit_and_preserved_in_sdist(source: Path, tmp_path: Path) -> None:
    expected = commit(source)
    assert version_of(source) == expected
    run(sys.executable, "-c", f"from setuptools import build_meta; build_meta.build_sdist('{tmp_path}')", cwd=source)
    commit(source)
    with tarfile.open(tmp_path / f"kvmesh-{expected}.tar.gz") as sdist:
        sdist.extraction_filter = lambda member, _: member
        sdist.extractall(source)  # the enclosing git repository must not affect the version
    assert version_of(source / f"kvmesh-{expected}") == expected


@pytest.mark.long  # builds the package
@pytest.mark.parametrize(
    ("release", "shallow", "plain"), [("0.2.0", "0.2.0+0.", "0.2.0"), ("0.3.0.dev", "0.3.0.dev0+", "0.3.0.dev0")]
)
def test_version_without_git_history_comes_from_env_var_or_fallback(source: Path, release, shallow, plain) -> None:
    setup = source / "setup.py"
    setup.write_text(re.sub(r'RELEASE = ".*"', f'RELEASE = "{release}"', setup.read_text()))
    run("git", "add", ".", cwd=source)
    commit_hash = commit(source)[-8:]
    run("git", "clone", "--depth=1", f"file://{source}", "shallow", cwd=source)
    assert version_of(source / "shallow") == shallow + commit_hash
    shutil.rmtree(source / "shallow/.git")
    assert version_of(source / "shallow", KVMESH_BUILD_VERSION="") == plain
    assert version_of(source / "shallow", KVMESH_BUILD_VERSION="0.2.0.dev7") == "0.2.0.dev7"


@pytest.mark.skipif("KVMESH_TEST_INSTALL" not in os.environ, reason="it downloads packages: make test-install")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("origin", ["wheel", "git"])
def test_plain_install_is_small_and_runs_replay_and_a_mesh(source: Path, tmp_path: Path, origin: str) -> None:
    run(sys.executable, "-m", "venv", tmp_path / "plain")
    pip, kvmesh = tmp_path / "plain/bin/pip", tmp_path / "plain/bin/kvmesh"
    if origin == "git":
        run(pip, "install", f"git+file://{source}")
    expected = commit(source)
    if origin == "git":
        run(pip, "install", "--upgrade", f"git+file://{source}")
    else:
        run(pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, source)
        run(pip, "install", *tmp_path.glob("*.whl"))

    assert run(kvmesh, "--version") == f"kvmesh {expected}"
    size_mb = int(run("du", "--summarize", "--block-size=1MB", tmp_path / "plain").split()[0])
    print(f"a plain install from {origin} has {size_mb} MB")
    assert size_mb < 300

    request = {"timestamp": 0, "input_length": 1024, "output_length": 8, "hash_ids": [1, 2]}
    (tmp_path / "trace.jsonl").write_text("".join(f"{json.dumps(request | {'timestamp': ms})}\n" for ms in (0, 9000)))
    assert json.loads(run(kvmesh, "replay", tmp_path / "trace.jsonl", "--json"))

    with ExitStack() as stack:

        def start(role: str, name: str, *flags: str) -> dict[str, str]:
            ports = ["--mesh-port=0", "--gossip-port=0", "--http-port=0"]
            command = [kvmesh, role, f"--name={name}", f"--state-dir={tmp_path}", "--json", *ports, *flags]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path))
            stack.callback(process.send_signal, signal.SIGTERM)
            return json.loads(process.stdout.readline())

        def versions() -> dict[str, str]:
            nodes = json.loads(run(kvmesh, "nodes", "--agent=a.sock", "--json", cwd=tmp_path))["nodes"]
            return {node["name"]: node["version"] for node in nodes}

        agent = start("agent", "a", "--memory=16MiB", "--socket=a.sock", f"--disk={tmp_path}:64MiB")
        start("agent", "b", "--join", agent["gossip_address"], "--memory=16MiB", "--socket=b.sock")
        start("controller", "controller", "--join", agent["gossip_address"])
        start("router", "router", "--join", agent["gossip_address"], "--port=0")
        wait_until(lambda: versions() == dict.fromkeys(("a", "b", "controller", "router"), expected), 30, "all join")

        assert "stored 3 new chunks" in put_get(tmp_path / "plain", tmp_path / "a.sock")
        assert "found 3 of 3 chunks, 3 of them fetched from peers" in put_get(tmp_path / "plain", tmp_path / "b.sock")

        for name in ("map", "top"):
            run(kvmesh, name, "--agent=a.sock", cwd=tmp_path)
        with urllib.request.urlopen(f"http://{agent['http_address']}/metrics") as response:
            assert f'kvmesh_build_info{{version="{expected}"}} 1.0' in response.read().decode()

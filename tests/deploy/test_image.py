"""``make image`` and ``make dist``. The base image is built from Debian, as registries may be unreachable."""

import json
import os
import shutil
import subprocess
import tarfile
import zipfile

import pytest

from tests.deploy.support import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not os.environ.get("KVMESH_TEST_IMAGE"), reason="it takes minutes: make test-image"),
]
START = "kvmesh agent --memory 16Mi --mesh-port 0 --gossip-port 0 --http-port off --json"


def run(*command):
    return subprocess.run(
        list(map(str, command)), cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True
    ).stdout.strip()


def test_release_artifacts_share_one_version():
    version = run("make", "--silent", "version")
    wheel, chart, sdist = sorted((ROOT / name for name in run("make", "--silent", "dist").split()), key=kind)
    assert (sdist.name, wheel.name.split("-")[1]) == (f"kvmesh-{version}.tar.gz", version)
    with zipfile.ZipFile(wheel) as archive:
        assert {"kvmesh/web/page/index.html", "kvmesh/transport/errors.py"} <= set(archive.namelist())
    with tarfile.open(chart) as archive:
        assert f"appVersion: {version}" in archive.extractfile("kvmesh/Chart.yaml").read().decode()


def kind(path):
    return [".whl", ".tgz", ".gz"].index(path.suffix)


@pytest.mark.skipif(
    os.geteuid() or not all(map(shutil.which, ["buildah", "mmdebstrap", "micromamba"])),
    reason="it needs root, micromamba, and Debian's buildah and mmdebstrap",
)
def test_an_agent_starts_from_the_image(tmp_path, monkeypatch):
    storage = f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/graph"\nrunroot = "{tmp_path}/run"\n'
    (tmp_path / "storage.conf").write_text(storage)
    monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(tmp_path / "storage.conf"))
    monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
    run("tests/deploy/base_image.sh", tmp_path / "root")
    image = run("make", "--silent", "image", "BUILDER=buildah", "ARGS=--build-arg BASE=localhost/base --pull=never")
    script = f"{START} >/tmp/ready & until test -s /tmp/ready; do kill -0 $! || exit 1; sleep 0.2; done; "
    script += "kvmesh nodes --json; test $(id -u) = 7950 && kill $! && wait $!"
    (node,) = json.loads(run("buildah", "run", run("buildah", "from", image), "--", "sh", "-c", script))["nodes"]
    assert (node["state"], node["version"]) == ("alive", run("make", "--silent", "version"))
    shutil.rmtree(tmp_path)  # frees several gigabytes

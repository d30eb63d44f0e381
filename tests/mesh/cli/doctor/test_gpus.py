"""``kvmesh doctor --gpu``, with its own agent process, on simulated GPUs."""

import json

import pytest

from kvmesh.cli.doctor import gpus
from kvmesh.client.gpu import cuda
from kvmesh.engines.vllm.worker.gpu_check import Shape
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from tests.mesh.cli.fakes import Cli
from tests.support import late_gpu

pytestmark = [pytest.mark.slow, pytest.mark.cluster]  # it starts an agent


@pytest.fixture
def cli(capsys, monkeypatch):
    monkeypatch.setattr(gpus, "SHAPE", Shape("small", 4, 1, 512))
    monkeypatch.setattr(gpus, "MEMORY", "64MiB")
    yield Cli(capsys, monkeypatch)
    late_gpu.wait_until_unregistered()


def findings(cli, code):
    ran = cli("doctor", "--gpu", "--json")
    assert ran.code == code, ran
    return json.loads(ran.out)["findings"]


def test_doctor_checks_each_gpu_separately(cli, monkeypatch):
    runtime = late_gpu.install(monkeypatch, gpus=3)
    runtime.faults, runtime.faulty_gpus = {"pinned downloads flip a byte"}, {1}
    found = findings(cli, 0)
    statuses = [(finding["name"], finding["status"]) for finding in found[::4]]
    assert statuses == [("gpu 0", "ok"), ("gpu 1", "warning"), ("gpu 2", "ok")]
    assert [finding["name"] for finding in found if " GB/s; a plain pinned copy: " in finding["what"]] == [
        f"gpu {index} {way}" for index in range(3) for way in ("up", "down")
    ]
    assert (found[3]["figures"]["mib_per_gib"], found[1]["figures"]["bytes"]) == (2, 18 * gpus.SHAPE.chunk_bytes)
    assert found[4]["what"].endswith("copies are pageable: the self-test found corrupt data after a copy from the GPU")
    assert not runtime.threads_on_gpu_0


@pytest.mark.parametrize("mistake", ["no self-test", "no wait for the model"])
def test_doctor_reports_corrupt_gpu_copies(cli, monkeypatch, mistake):
    runtime = late_gpu.install(monkeypatch)
    if mistake == "no self-test":
        runtime.faults.add("pinned uploads flip a byte")
        monkeypatch.setattr(cuda.CopyPath, "_test", lambda *_: "")
    else:
        monkeypatch.setattr(MeshConnectorWorker, "note_model_work", lambda _: None)
    [found] = findings(cli, 1)
    assert found["what"].endswith(" corrupt bytes")


def test_doctor_names_a_refusal_that_leaves_a_part_pinned(cli, monkeypatch):
    runtime = late_gpu.install(monkeypatch)
    runtime.is_refused = lambda: len(runtime.registered) >= 6

    found = findings(cli, 0)[0]

    assert found["status"] == "warning"
    assert found["what"].endswith("only 75 % were pinned: GPU 0: cudaHostRegister: invalid argument (1)")


def test_doctor_tells_an_amd_host_what_a_worker_pins(cli, monkeypatch, tmp_path):
    late_gpu.install(monkeypatch)
    late_gpu.use_rocm(monkeypatch, tmp_path, host_bytes=2048 << 30, host_gpus=8)

    gpu, *_, driver = findings(cli, 0)

    assert (gpu["status"], driver["status"]) == ("ok", "warning")
    assert "at most 128.0 GiB" in driver["what"]
    assert "amdgpu.no_system_mem_limit=1" in driver["advice"]


def test_doctor_names_amds_tools_on_rocm(cli, monkeypatch):
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.version.hip", "7.2")

    [found] = findings(cli, 1)

    assert found["advice"].endswith("amd-smi and HIP_VISIBLE_DEVICES")


def test_gpu_check_without_gpu_gives_advice(cli, monkeypatch):
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    [found] = findings(cli, 1)
    assert "engine's environment" in found["advice"]
    assert cli("doctor", "--gpu", "--peer", "127.0.0.1:1").code == 2

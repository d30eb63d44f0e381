"""Detecting host facts (name, CPUs, memory, GPUs), on the real machine and on simulated ones."""
# ruff: noqa: N802 - the fake uses pynvml's names

from types import SimpleNamespace

import msgspec
import pytest

from kvmesh.node import host
from kvmesh.node.host import TIMES, Gpu, HostFacts, host_facts, nvidia_gpus

H100 = "NVIDIA H100 80GB HBM3"


class Nvml:
    """The part of pynvml that is used, for a machine with `gpus`; None is a GPU that has fallen off the bus."""

    class NVMLError(Exception):
        """A stand-in for `pynvml.NVMLError`."""

    def __init__(self, *gpus: str | None, loads: bool = True, counts: bool = True) -> None:
        self.gpus, self.loads, self.counts = gpus, loads, counts
        self.users = 0

    def _unless(self, good: object) -> None:
        if not good:
            raise self.NVMLError

    def nvmlInit(self) -> None:
        self._unless(self.loads)
        self.users += 1

    def nvmlShutdown(self) -> None:
        self.users -= 1

    def nvmlSystemGetDriverVersion(self) -> str:
        return "580.1"

    def nvmlDeviceGetCount(self) -> int:
        self._unless(self.counts)
        return len(self.gpus)

    def nvmlDeviceGetHandleByIndex(self, index: int) -> int:
        return index

    def nvmlDeviceGetMemoryInfo(self, handle: int) -> SimpleNamespace:
        self._unless(self.gpus[handle])
        return SimpleNamespace(total=80 << 30)

    def nvmlDeviceGetName(self, handle: int) -> str | None:
        self._unless(self.gpus[handle])
        return self.gpus[handle]


def facts(*names: str, hostname: str = "h1") -> HostFacts:
    gpus = tuple(Gpu(name) for name in names)
    return HostFacts(hostname, "a" * 36, 16, 128 << 30, 64 << 30, "580.1" if names else "", gpus)


def test_host_facts_report_name_cpus_and_memory():
    found = host_facts()
    assert found.hostname
    assert found.cpus >= 1
    assert 0 < found.memory_available_bytes <= found.memory_total_bytes


def test_gpus_are_listed_and_nvml_is_shut_down():
    nvml = Nvml(H100, H100)
    driver, gpus = nvidia_gpus(nvml)
    assert driver == "580.1"
    assert gpus == (Gpu(H100), Gpu(H100))
    assert nvml.users == 0


def test_gpu_detection_tolerates_missing_or_broken_nvml():
    assert nvidia_gpus(Nvml(loads=False)) == ("", ())
    broken = Nvml(H100, counts=False)
    assert nvidia_gpus(broken) == ("", ())
    assert broken.users == 0
    assert nvidia_gpus(Nvml(None, H100))[1] == (Gpu(H100),)


@pytest.mark.parametrize(
    ("name", "model"),
    [
        (H100, "H100"),
        ("NVIDIA H200", "H200"),
        ("NVIDIA A100-SXM4-40GB", "A100"),
        ("Tesla V100-SXM2-16GB", "V100"),
        ("NVIDIA GeForce RTX 4090", "RTX 4090"),
        ("NVIDIA GH200 480GB", "GH200"),
        ("NVIDIA", "NVIDIA"),
    ],
)
def test_gpu_product_name_is_shortened_to_its_model(name: str, model: str):
    assert Gpu(name).model == model


def test_host_metadata_consists_of_short_strings():
    meta = facts(H100, H100, "NVIDIA L40S").to_meta()
    assert meta == {
        "host": "h1", "boot": "a" * 36, "cpus": "16", "memory_bytes": str(128 << 30),
        "gpus": f"2{TIMES}H100, 1{TIMES}L40S"
    }  # fmt: skip
    assert "gpus" not in facts().to_meta()


def test_host_metadata_is_bounded_for_any_names():
    many = facts(*(f"NVIDIA Ünusual GPU {index} of a long name" for index in range(16)), hostname="h" * 255)
    for encode in (msgspec.json.encode, msgspec.msgpack.encode):
        assert len(encode(many.to_meta())) <= 256


def test_host_metadata_tolerates_a_hostname_that_is_not_utf8():
    assert facts(hostname="caf\udce9").to_meta()["host"] == "caf?"


def test_gpu_memory_is_summed_over_nvidia_and_amd(monkeypatch, tmp_path):
    monkeypatch.setattr(host, "DRM", tmp_path)
    nvml = Nvml(H100, None, H100)
    assert (host.gpu_memory_bytes(nvml), nvml.users) == (160 << 30, 0)

    (tmp_path / "renderD128/device").mkdir(parents=True)
    (tmp_path / "renderD128/device/mem_info_vram_total").write_text(f"{192 << 30}\n")
    assert host.gpu_memory_bytes(Nvml(loads=False)) == 192 << 30

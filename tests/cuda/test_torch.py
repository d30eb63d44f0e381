"""kvmesh on torch's CUDA build, without vLLM."""

import json

import pytest

from tests.cuda.hosts import PHYSICAL_GPUS, run_python


@pytest.mark.parametrize(("module", "is_emulated"), [("software_gpu", True), ("clients", not PHYSICAL_GPUS)])
def test_in_the_cuda_environment(module, is_emulated):
    path = f"tests/cuda/in_process/test_{module}.py"
    run_python("-m", "pytest", "--noconftest", "-q", "-W", "default", path, is_emulated=is_emulated)


def test_doctor_verifies_pinned_copies_on_each_gpu():
    command = ("-m", "kvmesh.cli", "doctor", "--gpu", "--json")
    # The agent's 2 GiB count once for each GPU's mapping.
    printed = run_python(*command, is_emulated=not PHYSICAL_GPUS, SOFTCUDA_HOST_MIB="8192")

    statuses = [finding["status"] for finding in json.loads(printed)["findings"] if finding["status"] != "note"]
    assert set(statuses) == {"ok"}
    assert PHYSICAL_GPUS or len(statuses) == 2

"""Tests on the CUDA wheels of torch and vLLM: ``make test-cuda``. Those that need no emulation use a physical GPU."""

import os

import pytest

from tests.cuda.hosts import PHYSICAL_GPUS, CudaHosts

collect_ignore = ["in_process"]  # test_torch.py runs these in the CUDA environment


def pytest_report_header():
    return f"physical GPUs: {PHYSICAL_GPUS}"


@pytest.fixture(autouse=True, scope="session")
def _needs_environment():
    if "KVMESH_CUDA" not in os.environ:
        pytest.skip("the CUDA wheels are not installed here: make test-cuda")


@pytest.fixture
def hosts(tmp_path):
    """A test fails if one of its engines has logged a wrong byte, a forbidden CUDA call or an internal error."""
    with CudaHosts(tmp_path) as started:
        yield started
        assert not [fault for engine in started.engines for fault in engine.faults()[:3]]

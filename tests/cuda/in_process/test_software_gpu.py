"""The software GPU keeps the rules on which the other tests rely."""

import mmap
import os
import signal
import subprocess
import sys

import pytest
import torch

ALLOCATE = """
import ctypes, time
runtime, address = ctypes.CDLL(None), ctypes.c_void_p()
runtime.cudaMalloc(ctypes.byref(address), 1 << 28)
"""


@pytest.mark.parametrize(
    "operation",
    [lambda x: (x @ x).softmax(-1), lambda x: x[x > 0] * 2, lambda x: x.sort()[1].cumsum(0), lambda x: x.t().half()],
)
def test_operators_give_the_cpus_results(operation):
    numbers = torch.randn(64, 64)
    assert torch.equal(operation(numbers.to("cuda:1")).cpu(), operation(numbers))


def test_another_stream_overtakes():
    late = torch.zeros(1, device="cuda")
    torch.cuda.synchronize()
    torch.cuda._sleep(4_000_000_000)
    late += 1

    with torch.cuda.stream(torch.cuda.Stream()):
        assert late.item() == 0
    assert late.item() == 1


def test_graph_runs_only_when_it_is_replayed():
    number = torch.ones(1, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        number *= 3

    graph.replay()
    graph.replay()
    assert number.item() == 9


def test_copy_across_two_registrations_fails():
    host = torch.frombuffer(mmap.mmap(-1, 8192), dtype=torch.uint8)
    for page in host.split(4096):
        assert not int(torch.cuda.cudart().cudaHostRegister(page.data_ptr(), 4096, 1))

    with pytest.raises(RuntimeError, match="invalid argument"):
        host.cuda()


def test_host_cannot_read_device_memory():
    ran = subprocess.run([sys.executable, "-c", ALLOCATE + "ctypes.string_at(address, 1)"], capture_output=True)
    assert ran.returncode == -signal.SIGSEGV


def test_process_ends_at_its_limit_of_host_memory():
    fill = ALLOCATE + "runtime.cudaMemset(address, 1, 1 << 28); time.sleep(60)"
    ran = subprocess.run(
        [sys.executable, "-c", fill], env=os.environ | {"SOFTCUDA_HOST_MIB": "128"}, capture_output=True
    )
    assert b"exceeds SOFTCUDA_HOST_MIB" in ran.stderr

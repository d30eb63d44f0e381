"""Queues Python functions as kernels, in the streams of the software GPU. Import torch before this module."""

import contextlib
import ctypes
import functools
import itertools
import sys
import threading
import traceback

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

DEVICE_BASE = 0x200000000000
SHADOW_OFFSET = 0x100000000000
"""See runtime/softcuda.h."""

_runtime = ctypes.CDLL("libcudart.so.13")
_runtime.softcuda_count.restype = ctypes.c_long
_operators = ctypes.CDLL("libsoftcuda_operators.so")

is_warming_up = False
_numbers = itertools.count(1)
_queued = {}
_captured = {}
_interpreter_lock = threading.Lock()  # Triton's interpreter has global state


def patch_torch(_):
    _operators.softcuda_install_operators()

    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)


def counts():
    """This process's counters. Copies are in bytes, and leave out those of the main thread."""
    names = ("pinned up", "pinned down", "pageable up", "pageable down", "kernels", "replays")
    return {name: _runtime.softcuda_count(name.encode()) for name in names}


@contextlib.contextmanager
def warming_up():
    """Skip Python kernels outside graphs. They are slow, and an engine's warm-up reads no result."""
    global is_warming_up
    is_warming_up = True
    try:
        yield
    finally:
        is_warming_up = False


@contextlib.contextmanager
def without_large_results():
    """Skip torch's operators with large results, so that weights take no host memory."""
    _operators.softcuda_skip_large_results(True)
    try:
        yield
    finally:
        _operators.softcuda_skip_large_results(False)


def host_addresses(addresses):
    """Where the bytes of an address are, or those of an array of addresses."""
    is_on_device = (addresses >= DEVICE_BASE) & (addresses < DEVICE_BASE + SHADOW_OFFSET)
    return addresses + np.uint64(SHADOW_OFFSET) * is_on_device


def on_host(tensor):
    """A CPU tensor on the same bytes. It does not keep them allocated."""
    if not tensor.is_cuda:
        return tensor

    storage = tensor.untyped_storage()
    address = int(host_addresses(storage.data_ptr()))
    shadow = torch._C._construct_storage_from_data_pointer(address, torch.device("cpu"), storage.nbytes())

    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return view.set_(shadow, tensor.storage_offset(), tensor.shape, tensor.stride())


def launch(function, /, *args, **kwargs):
    """Queue a call in the current stream. It gets CPU views of the CUDA tensors."""
    is_captured = torch.cuda.is_current_stream_capturing()
    if is_warming_up and not is_captured:
        return

    args, kwargs = tree_map_only(torch.Tensor, on_host, (args, kwargs))
    number = next(_numbers)
    calls = _captured if is_captured else _queued
    calls[number] = functools.partial(function, *args, **kwargs)

    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    _runtime.cudaLaunchHostFunc(stream, _run, ctypes.c_long(number))


def report_failure(message):
    """Write a line that fails the test, which reads the process's log."""
    print("softcuda: FAILED", message, file=sys.stderr, flush=True)


@ctypes.CFUNCTYPE(None, ctypes.c_long)
def _run(number):
    call = _captured.get(number) or _queued.pop(number)
    try:
        with _interpreter_lock, torch.inference_mode(), np.errstate(all="ignore"):
            call()
    except Exception:  # noqa: BLE001 - a stream's thread has no caller to raise to
        report_failure(traceback.format_exc())

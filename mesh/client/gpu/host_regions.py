"""The CUDA calls that register and unregister regions of host memory, and the threads that make them.

- A refused call is reported once more, by the thread's next kernel launch, even if it was repeated with success. So
  these calls run in threads that launch nothing afterwards.
- A thread that has chosen no GPU makes a context on GPU 0 with its first call, which takes some 500 MiB there.
- These calls hold up the process's other CUDA calls. So each is followed by a pause as long as itself.
- On a busy GPU, refusals come and go (SGLang, pull request 39744). So a refused call is repeated.

This module does not know what should be registered: `registration` decides that.
"""

from __future__ import annotations

import atexit
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

import torch

from kvmesh.base.errors import KVMeshError

PORTABLE: Final = 1
"""cudaHostRegisterPortable: for all devices of this process."""
READ_ONLY: Final = 8
"""cudaHostRegisterReadOnly: required for a mapping without write access."""
RETRY_PAUSES_S = (0.02, 0.1)
"""The pauses before a refused call is repeated. They are short, since a process's first put waits for them."""
EXIT_WAIT_S: Final = 5.0


exiting = threading.Event()
_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def start_thread(device: int, work: Callable[[], object]) -> threading.Thread:
    """Run `work` in a new thread that uses this GPU. Raises `RuntimeError` if no thread can be started."""

    def run() -> None:
        torch.cuda.set_device(device)
        work()

    thread = threading.Thread(target=run, name="kvmesh-pins", daemon=True)
    thread.start()
    _threads.add(thread)
    return thread


def run_in_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a new thread that uses the caller's GPU, so that a refusal fails no kernel of the caller.

    Returns or raises what `work` does. Raises `KVMeshError` if no thread can be started.
    """
    device = torch.cuda.current_device()
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            torch.cuda.set_device(device)
            outcome.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            outcome.set_exception(error)

    thread = threading.Thread(target=run, name="kvmesh-pins", daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise KVMeshError(str(error)) from error

    thread.join()
    return outcome.result()


def register(base: int, offsets: range, flags: int, addresses: list[int]) -> str:
    """Register the regions at `offsets` from `base`, in order, and add each to `addresses`.

    Stops at the first region that stays refused, and returns CUDA's error; "" if all are registered.
    """
    for offset in offsets:
        start = time.monotonic()
        error = _register_region(base + offset, min(offsets.step, offsets.stop - offset), flags)
        if error:
            return error
        addresses.append(base + offset)

        if offset != offsets[-1] and exiting.wait(time.monotonic() - start):
            return "the process is exiting"
    return ""


def unregister(addresses: list[int]) -> bool:
    """Unregister these regions, and remove each from the list. Returns whether CUDA has accepted every call."""
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    is_accepted = True
    while addresses and not exiting.is_set():
        start = time.monotonic()
        if int(cudart.cudaHostUnregister(addresses.pop())):
            is_accepted = False

        if addresses:
            exiting.wait(time.monotonic() - start)
    return is_accepted


def _register_region(address: int, size_bytes: int, flags: int) -> str:
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    code = cudart.cudaHostRegister(address, size_bytes, flags)

    for pause_s in RETRY_PAUSES_S:
        if not int(code) or exiting.wait(pause_s):
            break
        code = cudart.cudaHostRegister(address, size_bytes, flags)

    if not int(code):
        return ""
    return f"cudaHostRegister: {cudart.cudaGetErrorString(code)} ({int(code)})"


@atexit.register
def _wait_for_threads() -> None:
    """Stop the registering threads: a daemon thread that is inside torch when the interpreter ends aborts the
    process."""
    exiting.set()
    for thread in list(_threads):
        thread.join(EXIT_WAIT_S)

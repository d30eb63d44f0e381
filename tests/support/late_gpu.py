"""A simulated CUDA device that runs every operation as late as its streams and events allow. Needs no CUDA build.

A tensor "on cuda:0" wraps CPU memory. Operations on it are queued in the thread's current stream, and run only when a
thread waits for that stream or for one of its events. So an unsynchronized read gets stale data, and an unsynchronized
write is overwritten later: a missing wait always gives wrong bytes. Blocking copies wait for their own stream, as in
torch. A `non_blocking` copy keeps only the address of its host memory, so freeing that memory early corrupts the copy.

This is the worst case: it shows neither how often a bug would occur on a real GPU, nor any speed. `install` replaces
`torch.cuda`; the code under test is unchanged. `cuda_runtime` has the rules of CUDA's runtime, and injectable faults.
"""

from __future__ import annotations

import ctypes
import gc
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map

from tests.support.cuda_runtime import Runtime, kernels_of

CUDA = torch.device("cuda", 0)
counts: Counter[str] = Counter()
"""Counts of the simulated GPU's operations: "kernels" (launches), "waits" (synchronizations with kvmesh's streams) and
"copies over the bus" (host-device copies)."""
runtime = Runtime()
_streams: weakref.WeakSet[Stream] = weakref.WeakSet()
_lock = threading.RLock()
_thread = threading.local()
_VIEWS = {
    "view", "as_strided", "select", "slice", "permute", "transpose", "unsqueeze", "squeeze", "expand", "alias", "t",
    "detach", "_unsafe_view", "_reshape_alias", "split", "split_with_sizes", "unbind",
}  # fmt: skip


class GpuTensor(torch.Tensor):
    """A tensor on the simulated GPU. `held` is the CPU tensor that stores its bytes."""

    held: torch.Tensor
    device = property(lambda self: torch.device("cuda", self.gpu))
    is_cuda = property(lambda self: True)

    @staticmethod
    def __new__(cls, held: torch.Tensor, gpu: int = 0) -> GpuTensor:
        tensor = torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), storage_offset=held.storage_offset(), dtype=held.dtype
        )
        tensor.held = held
        tensor.gpu = gpu
        return tensor

    def data_ptr(self) -> int:
        return self.held.data_ptr()

    def new_empty(self, *size: Any) -> GpuTensor:
        return GpuTensor(self.held.new_empty(*size), self.gpu)

    def set_(self, *arguments: Any) -> GpuTensor:
        return GpuTensor(self.held.set_(*arguments), self.gpu)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _call(func, args, kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})


class _OnGpu(TorchFunctionMode):
    """Intercepts the calls that create a tensor on the device, or move one there."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _call(func, args, kwargs or {})


class Stream:
    """A CUDA stream: a queue of work that runs only when a thread waits for it."""

    def __init__(self, device: Any = None, priority: int = 0) -> None:
        _streams.add(self)
        self.is_ours = device is not None
        """Whether kvmesh created the stream, as opposed to the model."""
        self.begun = self.done = 0
        self._work: deque[Callable[[], object]] = deque()

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -5

    def put(self, job: Callable[[], object]) -> None:
        with _lock:
            self._work.append(job)
            self.begun += 1

    def run(self, until: int) -> None:
        """Run queued jobs in order, stopping when the stream's count of finished jobs reaches `until`."""
        with _lock:
            while self.done < until:
                self.done += 1
                self._work.popleft()()

    def synchronize(self) -> None:
        counts["waits"] += self.is_ours
        self.run(self.begun)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event


class Event:
    """A CUDA event: a position in a stream."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self.stream: Stream | None = None
        self.until = 0

    def record(self, stream: Stream | None = None) -> None:
        self.stream = stream or current_stream()
        self.until = self.stream.begun

    def synchronize(self) -> None:
        runtime.call()
        counts["waits"] += self.stream is not None and self.stream.is_ours
        if self.stream is not None and not (self.stream.is_ours and "events do not wait" in runtime.faults):
            self.stream.run(self.until)


default = Stream()
"""The default stream, in which the model runs."""


def current_stream(device: Any = None) -> Stream:
    return getattr(_thread, "stream", default)


def use_stream(stream: Stream) -> None:
    """Make `stream` the calling thread's current stream."""
    _thread.stream = stream


class stream:  # noqa: N801 - named like `torch.cuda.stream`
    """Replaces `torch.cuda.stream`: a context that sets the thread's current stream."""

    def __init__(self, chosen: Stream | None) -> None:
        self._chosen = chosen
        self._mode = _OnGpu()

    def __enter__(self) -> None:
        runtime.call()
        self._before = current_stream()
        _thread.stream = self._chosen or self._before
        self._mode.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._mode.__exit__(*error)
        _thread.stream = self._before


def _synchronize(device: Any = None) -> None:
    runtime.call(unsafe=True)
    for live_stream in list(_streams):
        live_stream.synchronize()


def _call(func: Any, args: Any, kwargs: Any) -> Any:
    """Call a torch function. Calls with a device argument are emulated, since torch would look for a real GPU."""
    moves = {torch.Tensor.to: None, torch.Tensor.cpu: "cpu", torch.Tensor.cuda: "cuda"}
    named = [value for value in (*args[1:], kwargs.get("device")) if isinstance(value, (str, torch.device))]
    where = moves.get(func) or (named[0] if named and (func in moves or "device" in kwargs) else None)
    with torch._C.DisableTorchFunctionSubclass():
        if where is None or str(where) == "meta":
            return func(*args, **kwargs)

        to_gpu = torch.device(where).type == "cuda"
        if func in moves:
            source = args[0]
        else:
            source = func(*args, **{name: value for name, value in kwargs.items() if name != "device"})
        if isinstance(source, GpuTensor) == to_gpu:
            return source

        target = torch.empty_like(source.held if isinstance(source, GpuTensor) else source)
        target = GpuTensor(target, _index(where)) if to_gpu else target
        return target.copy_(source, non_blocking=kwargs.get("non_blocking", False))


def _index(where: Any) -> int:
    index = torch.device(where).index
    return runtime.current_device() if index is None else index


def _run(func: Any, args: Any, kwargs: Any) -> Any:
    name = func._schema.name.removeprefix("aten::")
    plain, named = tree_map(lambda leaf: leaf.held if isinstance(leaf, GpuTensor) else leaf, (args, kwargs))
    gpu = next(leaf.gpu for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, GpuTensor))
    if name in _VIEWS:
        output = func(*plain, **named)
        return tree_map(lambda leaf: GpuTensor(leaf, gpu) if isinstance(leaf, torch.Tensor) else leaf, output)

    crosses = name == "copy_" and isinstance(args[0], GpuTensor) != isinstance(args[1], GpuTensor)
    waits = crosses and not (args[2:] and args[2])
    counts["copies over the bus" if crosses else "kernels"] += kernels_of(name, plain)
    if crosses:
        is_up = isinstance(args[0], GpuTensor)
        spoil = runtime.copy(args[1] if is_up else args[0], is_up=is_up, gpu=gpu)
        func = func if spoil is None else _Spoiled(func, spoil)
    else:
        runtime.launch(name, plain)
    # An asynchronous CUDA copy keeps only the host tensor's address, and does not keep the tensor alive.
    if crosses and not waits:
        pairs = zip(plain, args, strict=True)
        plain = tuple(value if isinstance(original, GpuTensor) else _by_address(value) for value, original in pairs)

    stream = current_stream()
    result = kwargs.get("out", args[0])
    if name == "_local_scalar_dense":
        stream.synchronize()
        return func(*plain, **named)
    if func._schema.is_mutable:
        stream.put(lambda: func(*plain, **named))
    else:
        # Run the operation here only to get the output's shape. Its content is written when the stream runs.
        output = torch.empty_like(func(*plain, **named))
        output.untyped_storage().fill_(0xEE)
        stream.put(lambda: output.copy_(func(*plain, **named)))
        result = GpuTensor(output, gpu)
    if waits:
        stream.synchronize()
    return result


class _Spoiled:
    """Replaces a copy operation with the injected fault `spoil(target, source)`."""

    def __init__(self, func: Any, spoil: Callable[[torch.Tensor, torch.Tensor], object]) -> None:
        self._schema = func._schema
        self._spoil = spoil

    def __call__(self, target: torch.Tensor, source: torch.Tensor, *_: Any) -> None:
        self._spoil(target, source)


def _by_address(value: Any) -> Any:
    if not isinstance(value, torch.Tensor):
        return value
    size = value.untyped_storage().nbytes() - value.storage_offset() * value.itemsize
    memory = (ctypes.c_char * size).from_address(value.data_ptr())
    return torch.frombuffer(memory, dtype=value.dtype).as_strided(value.shape, value.stride())


def wait_until_unregistered() -> None:
    """Wait for the threads that call `cudaHostUnregister` on the shared memory that clients have released. With
    hundreds of registered ranges, the fake CUDA runtime takes seconds."""
    from kvmesh.client.gpu import host_regions

    if runtime.registered:
        gc.collect()
    for thread in list(host_regions._threads):
        thread.join(60)


def install(patch: pytest.MonkeyPatch, *, gpus: int = 1) -> Runtime:
    """Replace `torch.cuda` with a fresh simulated GPU, and reset kvmesh's own CUDA state."""
    from kvmesh.client.gpu import cuda, registration

    counts.clear()
    _streams.clear()
    _thread.__dict__.clear()  # forget the stream that an earlier test has set in this thread
    patch.setitem(globals(), "default", Stream())
    patch.setitem(globals(), "runtime", new := Runtime())

    replacements = {
        "Stream": Stream, "Event": Event, "stream": stream, "current_stream": current_stream, "cudart": lambda: new,
        "set_device": new.set_device, "current_device": new.current_device, "device_count": lambda: gpus,
        "is_available": lambda: True, "synchronize": _synchronize, "_sleep": lambda _: None,
        "get_device_name": lambda _: "simulated", "mem_get_info": new.mem_get_info, "memory_reserved": lambda: 0,
        "get_device_capability": lambda _: (9, 0), "memory_allocated": lambda _: 0,
    }  # fmt: skip
    for name, value in replacements.items():
        patch.setattr(torch.cuda, name, value)

    patch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor)
    empty = torch.empty
    from_address = torch._C._construct_storage_from_data_pointer
    # Patch `torch.empty` itself, so that every thread can allocate on the simulated GPU.
    patch.setattr(torch, "empty", lambda *size, **how: _call(empty, size, how))
    patch.setattr(
        torch._C,
        "_construct_storage_from_data_pointer",
        lambda at, _, size: from_address(at, torch.device("cpu"), size),
    )

    patch.setattr(cuda, "_errors", {})
    patch.setattr(registration, "_budgets", {})
    patch.setattr(registration, "_registrations", weakref.WeakKeyDictionary())
    patch.setattr(torch.version, "hip", None)
    patch.setattr(registration, "_releases", [])
    patch.setattr(registration, "_unregistering", set())
    cuda.default_path.cache_clear()
    return new


def use_rocm(
    patch: pytest.MonkeyPatch, sysfs: Path, *, host_bytes: int, host_gpus: int | None, has_limit: bool = True
) -> None:
    """Turn the installed GPUs into those of a pod on a host with `host_gpus` AMD GPUs; None if sysfs is hidden."""
    from kvmesh.client.gpu import amd_limit

    patch.setattr(torch.version, "hip", "7.2")
    patch.setattr(amd_limit, "host_memory_bytes", lambda: host_bytes)
    patch.setattr(amd_limit, "NO_LIMIT_PARAMETER", sysfs / "no_system_mem_limit")
    patch.setattr(amd_limit, "TOPOLOGY_NODES", sysfs / "nodes")

    # Linux, amdgpu_amdkfd_gpuvm_init_mem_limits: 63/64 of the memory, less 1.5 GiB; on a small host, half of the 63/64.
    reserved_bytes = 3 << 29
    limit_bytes = host_bytes - host_bytes // 64
    if has_limit:
        runtime.host_limit_bytes = max(limit_bytes // 2, limit_bytes - reserved_bytes)
    if host_gpus is None:
        return

    # Linux, amdgpu_drv.c: the parameter is a bool, which sysfs shows as Y or N (kernel/params.c, param_get_bool).
    amd_limit.NO_LIMIT_PARAMETER.write_text("N\n" if has_limit else "Y\n")

    # Linux, kfd_topology.c, node_show: a CPU node has the id 0, and reading that of a GPU outside the device cgroup
    # fails. A folder stands in for such a file, since root can read any file.
    gpu_ids = [0, 0, *range(50_000, 50_000 + host_gpus)]
    for number, gpu_id in enumerate(gpu_ids):
        path = amd_limit.TOPOLOGY_NODES / str(number) / "gpu_id"
        path.parent.mkdir(parents=True)
        if number < 2 + torch.cuda.device_count():
            path.write_text(f"{gpu_id}\n")
        else:
            path.mkdir()

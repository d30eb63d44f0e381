"""A CUDA device that does everything as late as its streams and events allow, on a torch without CUDA.

A tensor "on cuda:0" is a wrapper around memory of the processor. Operations on it go into the queue of the thread's
current stream. They run when somebody waits for that stream, or for one that waits for it, and no earlier. So what is
read without a wait is old, and what is written without one is written over later: a missing wait gives wrong bytes,
each time. Blocking copies wait for their own stream, as torch's do. Of the processor's memory that a `non_blocking`
copy uses only the address is kept: who gives it back too early loses it.

It is the worst case, and says nothing about how often a fault would show, or how fast anything is. `install` puts it in
place of `torch.cuda`; the code under test is not changed. The rules of CUDA's runtime, and faults that tests can plant,
are in `cuda_runtime`.
"""

from __future__ import annotations

import ctypes
import gc
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map

from tests.support.cuda_runtime import Runtime, kernels_of

CUDA = torch.device("cuda", 0)
counts: Counter[str] = Counter()
"""What was asked of the device: "kernels", "waits" for our streams, and "copies over the bus"."""
runtime = Runtime()
_streams: weakref.WeakSet[Stream] = weakref.WeakSet()
_lock = threading.RLock()
_thread = threading.local()
_VIEWS = {
    "view", "as_strided", "select", "slice", "permute", "transpose", "unsqueeze", "squeeze", "expand", "alias", "t",
    "detach", "_unsafe_view", "_reshape_alias", "split", "split_with_sizes", "unbind",
}  # fmt: skip


class GpuTensor(torch.Tensor):
    """`held`: where its bytes are."""

    held: torch.Tensor
    device = property(lambda self: torch.device("cuda", self.gpu))
    is_cuda = property(lambda self: True)

    @staticmethod
    def __new__(cls, held: torch.Tensor, gpu: int = 0) -> GpuTensor:
        made = torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), storage_offset=held.storage_offset(), dtype=held.dtype
        )
        made.held, made.gpu = held, gpu
        return made

    def data_ptr(self) -> int:
        return self.held.data_ptr()

    def new_empty(self, *size: Any) -> GpuTensor:
        return GpuTensor(self.held.new_empty(*size), self.gpu)

    def set_(self, *place: Any) -> GpuTensor:
        return GpuTensor(self.held.set_(*place), self.gpu)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _call(func, args, kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})


class _OnGpu(TorchFunctionMode):
    """Sees what makes a tensor on the device, or moves one there."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _call(func, args, kwargs or {})


class Stream:
    """A queue of work that nobody has waited for yet."""

    def __init__(self, device: Any = None, priority: int = 0) -> None:
        _streams.add(self)
        self.is_ours = device is not None
        """Not the model's."""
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
        """All work up to number `until`."""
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
    """A place in a stream."""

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
"""Where the model's work goes."""


def current_stream(device: Any = None) -> Stream:
    return getattr(_thread, "stream", default)


def use_stream(stream: Stream) -> None:
    """From here on this thread's work goes to `stream`."""
    _thread.stream = stream


class stream:  # noqa: N801 - torch's name
    """The thread's work goes there."""

    def __init__(self, chosen: Stream | None) -> None:
        self._chosen, self._mode = chosen, _OnGpu()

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
    for one in list(_streams):
        one.synchronize()


def _call(func: Any, args: Any, kwargs: Any) -> Any:
    """What names a device is done here, for torch would look for the real one."""
    moves = {torch.Tensor.to: None, torch.Tensor.cpu: "cpu", torch.Tensor.cuda: "cuda"}
    named = [one for one in (*args[1:], kwargs.get("device")) if isinstance(one, (str, torch.device))]
    where = moves.get(func) or (named[0] if named and (func in moves or "device" in kwargs) else None)
    with torch._C.DisableTorchFunctionSubclass():
        if where is None or str(where) == "meta":
            return func(*args, **kwargs)
        to_gpu = torch.device(where).type == "cuda"
        if func in moves:
            source = args[0]
        else:
            source = func(*args, **{name: one for name, one in kwargs.items() if name != "device"})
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
    plain, named = tree_map(lambda one: one.held if isinstance(one, GpuTensor) else one, (args, kwargs))
    gpu = next(one.gpu for one in tree_leaves((args, kwargs)) if isinstance(one, GpuTensor))
    if name in _VIEWS:
        made = func(*plain, **named)
        return tree_map(lambda one: GpuTensor(one, gpu) if isinstance(one, torch.Tensor) else one, made)
    crosses = name == "copy_" and isinstance(args[0], GpuTensor) != isinstance(args[1], GpuTensor)
    waits = crosses and not (args[2:] and args[2])
    counts["copies over the bus" if crosses else "kernels"] += kernels_of(name, plain)
    if crosses:
        is_up = isinstance(args[0], GpuTensor)
        spoil = runtime.copy(args[1] if is_up else args[0], is_up=is_up, gpu=gpu)
        func = func if spoil is None else _Spoiled(func, spoil)
    else:
        runtime.launch(name, plain)
    if crosses and not waits:  # CUDA knows an address, and nothing of who owns it
        pairs = zip(plain, args, strict=True)
        plain = tuple(one if isinstance(was, GpuTensor) else _by_address(one) for one, was in pairs)
    stream, result = current_stream(), kwargs.get("out", args[0])
    if name == "_local_scalar_dense":
        stream.synchronize()
        return func(*plain, **named)
    if func._schema.is_mutable:
        stream.put(lambda: func(*plain, **named))
    else:
        made = torch.empty_like(func(*plain, **named))  # its form; what is in it comes later
        made.untyped_storage().fill_(0xEE)
        stream.put(lambda: made.copy_(func(*plain, **named)))
        result = GpuTensor(made, gpu)
    if waits:
        stream.synchronize()
    return result


class _Spoiled:
    """A copy that `spoil` makes instead, from its target and its source."""

    def __init__(self, func: Any, spoil: Callable[[torch.Tensor, torch.Tensor], object]) -> None:
        self._schema, self._spoil = func._schema, spoil

    def __call__(self, target: torch.Tensor, source: torch.Tensor, *_: Any) -> None:
        self._spoil(target, source)


def _by_address(one: Any) -> Any:
    if not isinstance(one, torch.Tensor):
        return one
    size = one.untyped_storage().nbytes() - one.storage_offset() * one.itemsize
    memory = (ctypes.c_char * size).from_address(one.data_ptr())
    return torch.frombuffer(memory, dtype=one.dtype).as_strided(one.shape, one.stride())


def wait_until_unregistered() -> None:
    """A thread unregisters each dropped arena. For an arena of hundreds of steps, the fake takes seconds."""
    from kvmesh.client import registration

    if runtime.registered:
        gc.collect()
    for thread in list(registration._threads):
        thread.join(60)


def install(patch: pytest.MonkeyPatch, *, gpus: int = 1) -> Runtime:
    """Put it in place of `torch.cuda`, with a new default stream and runtime. kvmesh forgets earlier ones."""
    from kvmesh.client import cuda, registration

    counts.clear()
    _streams.clear()
    _thread.__dict__.clear()  # what an earlier test has chosen in this thread
    patch.setitem(globals(), "default", Stream())
    patch.setitem(globals(), "runtime", new := Runtime())
    places = {
        "Stream": Stream, "Event": Event, "stream": stream, "current_stream": current_stream, "cudart": lambda: new,
        "set_device": new.set_device, "current_device": new.current_device, "device_count": lambda: gpus,
        "is_available": lambda: True, "synchronize": _synchronize, "_sleep": lambda _: None,
        "get_device_name": lambda _: "simulated", "mem_get_info": new.mem_get_info, "memory_reserved": lambda: 0,
    }  # fmt: skip
    for name, value in places.items():
        patch.setattr(torch.cuda, name, value)
    patch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor)
    empty, from_address = torch.empty, torch._C._construct_storage_from_data_pointer
    patch.setattr(torch, "empty", lambda *size, **how: _call(empty, size, how))  # in every thread
    patch.setattr(
        torch._C,
        "_construct_storage_from_data_pointer",
        lambda at, _, size: from_address(at, torch.device("cpu"), size),
    )
    patch.setattr(cuda, "_errors", {})
    patch.setattr(registration, "_releases", [])
    patch.setattr(registration, "_unregistering", set())
    cuda.default_path.cache_clear()
    return new

"""Makes Triton's interpreter work on the software GPU's memory, in its streams, and with bfloat16 and fp8."""

import functools
from types import SimpleNamespace

import numpy as np
import torch
import triton.language as tl
from triton.runtime import interpreter
from triton.runtime.interpreter import GridExecutor, InterpreterBuilder, TensorHandle

from tests.cuda.software_gpu.streams import host_addresses, launch

TUNING = {"COPY_BLOCK_SIZE": 1 << 15}
"""Constants of vLLM's kernels that change no result. These values need fewer rounds of the interpreter."""
SHORT_FLOATS = {tl.bfloat16: (torch.bfloat16, torch.uint16), tl.float8e4nv: (torch.float8_e4m3fn, torch.uint8)}
"""The types that numpy lacks: torch's type, and the integer in which the interpreter keeps their bits."""


def patch_triton(_):
    _use_device_memory()
    _launch_in_streams()
    _compute_short_floats()

    # Nothing is compiled, so the language may stay patched between launches.
    interpreter._LangPatchScope.restore = lambda _: None
    interpreter._patch_lang = functools.cache(interpreter._patch_lang)
    interpreter.interpreter_builder.options = interpreter.InterpreterOptions(sanitize_overflow=False)


def _use_device_memory():
    """The interpreter would copy each tensor to the host and back, and miss pointers that are stored in tensors."""
    memory = interpreter._interpreter
    interpreter._interpreter = SimpleNamespace(
        load=lambda pointers, *rest: memory.load(host_addresses(pointers), *rest),
        store=lambda pointers, *rest: memory.store(host_addresses(pointers), *rest),
        atomic_cas=lambda pointers, *rest: memory.atomic_cas(host_addresses(pointers), *rest),
        atomic_rmw=lambda operation, pointers, *rest: memory.atomic_rmw(operation, host_addresses(pointers), *rest),
    )
    GridExecutor._init_args_hst = lambda _, args, kwargs: (args, kwargs)
    GridExecutor._restore_args_dev = lambda *_: None


def _launch_in_streams():
    execute = GridExecutor.__call__

    def execute_later(self, *args, **kwargs):
        tuned = {name: TUNING.get(name, value) for name, value in kwargs.items()}
        launch(execute, self, *args, **tuned)

    GridExecutor.__call__ = execute_later


def _compute_short_floats():
    plain_binary_op = InterpreterBuilder.binary_op
    plain_dot = InterpreterBuilder.create_dot

    def binary_op(self, left, right, operation):
        result = plain_binary_op(self, _widened(left), _widened(right), operation)
        if result.data.dtype == bool:
            return TensorHandle(result.data, tl.int1)
        return _cast(result, left.dtype) if left.dtype.scalar in SHORT_FLOATS else result

    def create_dot(self, left, right, *rest):
        return plain_dot(self, _widened(left), _widened(right), *rest)

    InterpreterBuilder.binary_op = binary_op
    InterpreterBuilder.create_dot = create_dot
    InterpreterBuilder.cast_impl = lambda _, handle, dtype: _cast(handle, dtype)
    InterpreterBuilder.create_fp_to_fp = lambda _, handle, dtype, rounding: _cast(handle, dtype)
    InterpreterBuilder.get_bf16 = lambda self, value: _cast(self.get_fp32(value), tl.bfloat16)


def _widened(handle):
    if handle.dtype.scalar not in SHORT_FLOATS:
        return handle

    float_type, _ = SHORT_FLOATS[handle.dtype.scalar]
    numbers = torch.from_numpy(np.array(handle.data)).view(float_type)
    return TensorHandle(numbers.float().numpy(), tl.float32)


def _cast(handle, dtype):
    numbers = _widened(handle).data
    if dtype.scalar not in SHORT_FLOATS:
        return TensorHandle(numbers.astype(interpreter._get_np_dtype(dtype)), dtype.scalar)

    float_type, bits_type = SHORT_FLOATS[dtype.scalar]
    bits = torch.from_numpy(np.array(numbers)).to(float_type).view(bits_type)
    return TensorHandle(bits.numpy(), dtype.scalar)

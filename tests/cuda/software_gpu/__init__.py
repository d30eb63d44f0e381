"""Two GPUs in software, on which the unchanged CUDA wheels of torch and vLLM start.

    runtime/             a preloaded library in place of CUDA's runtime, its driver and NVML
    operators.cpp        computes torch's CUDA operators on the CPU, after their real host code
    site/                applies the patches below in each Python process
    streams              queues Python functions as kernels
    triton_interpreter   runs Triton's kernels that way
    vllm_patches         replaces vLLM's compiled kernels, and NCCL
    hollow               real model classes, with a byte pattern in place of their forward pass

Its rules make mistakes visible:

- A device address is never mapped, so the host crashes if it reads one.
- Work that the main thread has launched starts late. That of other threads starts only when something waits for it. So
  a missing wait gives wrong bytes.
- A call that CUDA forbids fails. It is logged after ``softcuda:``, as is a kernel that was not computed.

It cannot show speed, a real driver's limits and costs, or what compiled kernels do. The patches name internals of vLLM
and Triton, so both are pinned. Test a new model as a hollow one, instead of porting its kernels.

    SOFTCUDA_MAJOR        the compute capability: 9 or 10
    SOFTCUDA_MEMORY_MIB   each GPU's memory. It takes host memory only where it is written
    SOFTCUDA_HOST_MIB     the host memory at which a process is ended: 4 GiB by default
    SOFTCUDA_LAG_MS       how late work starts
    SOFTCUDA_HOLLOW       if set, the model is hollow
"""

import os
from pathlib import Path

_WITHOUT_COMPILED_KERNELS = {
    "TRITON_INTERPRET": "1",
    "TORCH_DISABLE_NATIVE_JIT": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "FLASHINFER_DISABLE_JIT": "1",
    "VLLM_TRITON_FORCE_FIRST_CONFIG": "1",
    "VLLM_DISABLE_PYNCCL": "1",
    "VLLM_ALLREDUCE_USE_SYMM_MEM": "0",
    "VLLM_ALLREDUCE_USE_FLASHINFER": "0",
    "VLLM_HAS_FLASHINFER_CUBIN": "1",  # otherwise vLLM looks for kernels on the network
}


def emulated(environment, built):
    """`environment` with the variables that give a process software GPUs. `built`: the folder that build.sh made."""
    loading = {
        "LD_PRELOAD": str(built / "libcudart.so.13"),
        "LD_LIBRARY_PATH": str(built),
        "PYTHONPATH": os.pathsep.join((str(Path(__file__).with_name("site")), environment["PYTHONPATH"])),
        "CUDA_VISIBLE_DEVICES": "0,1",
        "OMP_NUM_THREADS": "1",
        "VLLM_WORKER_MULTIPROC_METHOD": "fork",  # a server imports vLLM only once
    }
    return environment | _WITHOUT_COMPILED_KERNELS | loading

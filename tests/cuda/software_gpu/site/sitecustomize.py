"""Applies each patch of the software GPU right after the module that it concerns is imported."""

import pkgutil
import sys
from importlib.machinery import PathFinder

PATCHES = {
    "torch": "streams:patch_torch",
    "triton": "triton_interpreter:patch_triton",
    "vllm.platforms.cuda": "vllm_patches:patch_platform",
    "vllm.model_executor.models.registry": "vllm_patches:patch_registry",
    "vllm.distributed.device_communicators.cuda_wrapper": "vllm_patches:patch_runtime_path",
    "vllm._custom_ops": "vllm_patches:patch_operators",
    "vllm.vllm_flash_attn.flash_attn_interface": "vllm_patches:patch_flash_attention",
    "vllm.v1.worker.gpu_worker": "vllm_patches:patch_worker",
}


class PatchingFinder:
    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec is None:
            return None

        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            patch = pkgutil.resolve_name(f"tests.cuda.software_gpu.{PATCHES[name]}")
            patch(module)

        spec.loader.exec_module = execute_and_patch
        return spec


sys.meta_path.insert(0, PatchingFinder())

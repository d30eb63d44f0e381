"""Runs the real SGLang server on a CPU, without its compiled kernels: ``python cpu_server.py FLAGS``.

The differences from a server on a GPU: packages that SGLang imports but never calls here are stubbed, tensor indexing
replaces the two kernels that copy KV cache between the device and the host pool, and host memory is not page-locked.
SGLang's subprocesses are forked from this process, so they inherit these patches.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import multiprocessing
import os
import runpy
import sys
from pathlib import Path
from types import ModuleType

ABSENT = ("torchvision", "sgl_kernel", "soundfile", "sglang.srt.multimodal.exact_gpu_image_preprocess")


class Anything(type):
    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return Anything(name, (), {})


class EmptyModule(ModuleType):
    def __getattr__(self, name):
        return getattr(Anything(name, (), {}), name)


class EmptyPackages(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name, path, target=None):
        is_absent = name in ABSENT or name.split(".")[0] in ABSENT
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if is_absent else None

    def create_module(self, spec):
        return EmptyModule(spec.name)

    def exec_module(self, module):
        pass


def host_tokens(pool, side, layer, indices):
    """Return a view of one layer's K (`side` 0) or V (`side` 1) cache in the host pool, and an index that selects the
    tokens `indices` from that view."""
    buffer, page = pool.kv_buffer[side], (indices // pool.page_size, indices % pool.page_size)
    if pool.layout == "layer_first":
        return buffer[layer], indices
    if pool.layout == "page_head":
        return buffer[:, :, :, layer].transpose(1, 2), page
    return buffer[:, layer], indices if pool.layout == "page_first" else page


def load(pool, _device_pool, host_indices, device_indices, layer, *_, **__):
    for side, device in enumerate((pool.device_k_buffers, pool.device_v_buffers)):
        host, where = host_tokens(pool, side, layer, host_indices)
        device[layer][device_indices] = host[where]


def back_up(pool, _device_pool, host_indices, device_indices, *_, **__):
    for side, device in enumerate((pool.device_k_buffers, pool.device_v_buffers)):
        for layer, tensor in enumerate(device):
            host, where = host_tokens(pool, side, layer, host_indices)
            host[where] = tensor[device_indices]


def extend_new_tokens(_backend, query, output, k_cache, v_cache, slots, requests, lengths, prefixes, *_, **options):
    """Causal attention for the new tokens only. SGLang's CPU backend pads them to the whole prompt, so that a short
    question costs as much as the document before it."""
    import torch

    assert options["causal"]
    assert options.get("sliding_window_size") in (None, -1)

    start = 0
    for request, length, prefix in zip(requests.tolist(), lengths.tolist(), prefixes.tolist(), strict=True):
        new = slice(start, start + length - prefix)
        cached = slots[request, :length]
        inputs = (tensor.transpose(0, 1)[None] for tensor in (query[new], k_cache[cached], v_cache[cached]))
        mask = torch.arange(length) <= torch.arange(prefix, length)[:, None]

        mixed = torch.nn.functional.scaled_dot_product_attention(
            *inputs, mask, scale=options["scaling"], enable_gqa=True
        )
        output[new] = mixed[0].transpose(0, 1)
        start = new.stop
    return output


def without_pinning(create):
    return lambda *args, pin_memory=False, **options: create(*args, **options)


def main():
    os.environ["SGLANG_USE_CPU_ENGINE"] = "1"
    os.environ["SGLANG_NCCL_SO_PATH"] = os.devnull  # torch's CUDA build has NCCL, which SGLang uses wherever it loads
    models = Path(importlib.util.find_spec("sglang").origin).parent / "srt" / "models"
    os.environ["SGLANG_DISABLED_MODEL_ARCHS"] = ",".join(
        {path.stem for path in models.glob("*.py")} - {"llama", "qwen3"}
    )

    from transformers.utils import is_torchvision_available

    # Call this before stubbing torchvision: transformers caches the result, and so never imports the stub.
    assert not is_torchvision_available()
    sys.meta_path.insert(0, EmptyPackages())

    import torch
    from sglang.srt import plugins
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
    from sglang.srt.mem_cache.pool_host import base, common, mha

    mha.MHATokenToKVPoolHost.load_to_device_per_layer = load
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = back_up
    # SGLang needs this fill value to pad batches under data-parallel attention.
    TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda _: 1
    if os.environ.get("ATTENDS_FROM_NEW_TOKENS"):
        TorchNativeAttnBackend._run_sdpa_forward_extend = extend_new_tokens
    torch.cuda.synchronize = lambda *_: None  # with torch's CUDA build, SGLang calls it when it releases memory
    common._cuda_host_register = lambda *_, **__: None
    if "--lora-paths" in sys.argv:  # SGLang's LoRA layers pin their tensors on any device
        torch.Tensor.pin_memory = lambda tensor: tensor
        for name in ("tensor", "zeros", "empty"):
            setattr(torch, name, without_pinning(getattr(torch, name)))
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # by default SGLang requires 10 GiB of RAM to stay free
    if "--disaggregation-transfer-backend=fake" in sys.argv:
        # A request that names this host needs no prefill server. SGLang's own is a public address.
        importlib.import_module("sglang.srt.disaggregation.decode")
        for name, module in list(sys.modules.items()):
            if name.startswith("sglang.") and "FAKE_BOOTSTRAP_HOST" in vars(module):
                module.FAKE_BOOTSTRAP_HOST = "127.0.0.1"

    # A spawned process, as SGLang starts them, loads the plugins anew.
    os.register_at_fork(after_in_child=lambda: setattr(plugins, "_plugins_loaded", False))
    multiprocessing.set_start_method("fork")
    multiprocessing.set_start_method = lambda *_, **__: None
    runpy.run_module("sglang.launch_server", run_name="__main__")


if __name__ == "__main__":
    main()

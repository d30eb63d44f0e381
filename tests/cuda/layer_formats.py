"""Describes the format of a layer's KV cache. As a program, it prints those that `real_sizes` has written by hand."""

import json

FIELDS = ("block_size", "num_kv_heads", "head_size", "dtype", "tokens_per_state", "shapes", "dtypes", "page_size_bytes")


def describe(layer_or_group, spec):
    """The manager, window and sizes of a layer whose `KVCacheSpec` is `spec`."""
    window = getattr(layer_or_group.manager_config.params, "sliding_window", None)
    sizes = " ".join(f"{name}={getattr(spec, name)}" for name in FIELDS if hasattr(spec, name))
    return f"{layer_or_group.manager_cls.__name__} window={window} {sizes}"


if __name__ == "__main__":
    from tests.mesh.engines.vllm.real_sizes import MODELS

    formats = {name: sorted({describe(layer, layer.spec) for layer in model.layers}) for name, model in MODELS.items()}
    print(json.dumps(formats))

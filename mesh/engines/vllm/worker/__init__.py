"""The parts of the KV connector that run in each of vLLM's workers.

From the connector's hooks down to the GPU:

    side.py         `WorkerSide`: registers the caches, and holds results until vLLM collects them
    forms.py        sorts the layers by the shape of their blocks
    worker.py       `MeshConnectorWorker`: loads and saves, in threads of its own
    load_stream.py  one load, piece by piece
    paged_cache.py  copies blocks between the engine's cache and chunks
    gpu_blocks.py   makes these copies on a GPU
    staging.py      the GPU buffers that they go through

What the worker computes with:

    weights.py      the checksum of its weights
    adapters.py     the weights of each LoRA adapter

gpu_check.py runs a worker without vLLM, for ``kvmesh doctor --gpu`` and for benchmarks.
"""

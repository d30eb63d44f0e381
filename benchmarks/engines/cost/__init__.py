"""What a KV connector costs vLLM: the CPU time and GIL time of all threads in the scheduler's and a worker's process.

On a GPU, the steps of a small model are bound by Python, so time with the GIL held costs throughput. The engine is
vLLM's real scheduler with each connector's GPU code path, at real token counts. There is no model, GPU calls are
empty, and the KV cache has 1/256 of its bytes, as have kvmesh's buffers.

- `__main__` runs each connector in turn, and makes the figures.
- `workloads` is the program that it starts in vLLM's environment.
- `engine` is the metered engine, and `connectors` sets up kvmesh, vLLM's offloading and LMCache for it.
"""

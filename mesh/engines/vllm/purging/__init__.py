"""Makes a vLLM engine follow purges. `kvmesh.engines.purges` has the contract with the agent.

usage.py          who has used a block or an encoder output, and which of them a purge covers
fence.py          whether a request may still save, and how many of its saves are under way
engine_purges.py  `EnginePurges`: closes the fences, and says how far the engine has followed
prefix_cache.py   drops blocks from vLLM's prefix cache, and keeps those of purged requests out
encoder_cache.py  the same for vLLM's encoder cache
save_check.py     stops a worker's save of an encoder output
"""

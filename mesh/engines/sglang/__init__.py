"""The storage backend for SGLang's hierarchical KV cache (HiCache).

Users enable it with flags, and need no code:

    python -m sglang.launch_server --model-path MODEL --enable-hierarchical-cache --hicache-storage-backend dynamic
        --hicache-storage-backend-extra-config '{"backend_name": "kvmesh", "module_path": "kvmesh.engines.sglang",
        "class_name": "MeshStorage", "interface_v1": 1, "hicache_storage_pass_prefix_keys": true}'

SGLang keeps its cache on the GPU and, behind it, in pools of host memory. A storage backend is the third level. SGLang
queries it for the pages of a prompt, has it load them into a host pool, and has it save the pages that were prefilled.
Each process of SGLang makes one backend, and calls it from threads of its own.

    storage.py       the storage backend: only this module imports SGLang's classes
    pool_storage.py  finds, loads and saves the pages of one host pool
    memory.py        copies pages between a host pool and the arena
    page_index.py    where pages are in a host pool, to save them again
    salts.py         the salts of pages, for purges
    labels.py        the labels of pages, and which pages a purge covers
    purges.py        follows the purge log on all ranks
    flush.py         has an idle engine drop purged pages
    spaces.py        the namespaces, and when they change
    clears.py        counts how many times the storage was cleared on this node
    identity.py      what a page's bytes depend on
    arguments.py     warns of server arguments that cost hits
    plugin.py        runs before SGLang loads the model
    process.py       names the scheduler's module
    model_files.py   checks that the model's files are those that were loaded
    updates.py       hooks the calls that may change the weights
    weight_watch.py  decides whether the weights still have their name
    rank_weights.py  takes the checksums of one rank's weights
    ranks.py         tells the other ranks
    hooks.py         hooks the scheduler
    steps.py         watches the scheduler's queue and requests
    reports.py       reports them to the agent, for routers and statistics

docs/sglang.md says how to use it, and what works.
"""

from typing import TYPE_CHECKING, Any

from kvmesh.base.extras import needs

if TYPE_CHECKING:
    from kvmesh.engines.sglang.storage import MeshStorage

__all__ = ["MeshStorage"]


def __getattr__(name: str) -> Any:
    # Import lazily, so that the other modules can be tested without SGLang.
    if name != "MeshStorage":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with needs("sglang"):
        from kvmesh.engines.sglang.storage import MeshStorage

    return MeshStorage

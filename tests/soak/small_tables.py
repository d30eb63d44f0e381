"""Runs a module with small bounds on kvmesh's tables: ``python -m tests.soak.small_tables MODULE ARG…``.

At the request rate of two cores, the default bounds take hours to reach, and a table that is filling looks like a leak.
These fill in the soak's first quarter, as its small caches do. `tests.days.bounded_tables` explains the tables.

At `CENSUS_SIGNAL` the process writes the sizes of its tables to ``$SOAK_CENSUS/PID.json``.
"""

import asyncio
import ctypes
import functools
import gc
import json
import os
import pkgutil
import runpy
import signal
import sys
import warnings
from pathlib import Path

from tests.days.census import table_sizes

CENSUS_SIGNAL = signal.SIGUSR1
CENSUS_FOLDER = "SOAK_CENSUS"
HEAP_ROWS = ("all of Python's blocks", "KiB of malloc in use", "KiB of malloc that are free")
CACHED_CALLS_MAX = 128
NODE_BOUNDS = {
    "kvmesh.prompts.breaks.detector.MEMORY_BYTES_MAX": 1 << 18,
    "kvmesh.discovery.journal.journal.Journal.__init__.__kwdefaults__": {"ring_entries": 4096},
    "kvmesh.discovery.journal.departures.TOTALS_MAX": 64,
    "kvmesh.discovery.journal.index._EQUAL_MAX": 512,
    "kvmesh.agent.disk.asked.WANTED_MAX": 256,
    "kvmesh.agent.fetch.directory.NAMED_CHUNKS_MAX": 512,
    "kvmesh.protocol.messages.SESSION_SPACES_MAX": 48,
    "kvmesh.agent.provenance.display_names.LABELLED_CHUNKS_MAX": 1024,
    "kvmesh.protocol.queries.purge_log.KEPT_MAX": 16,
    "kvmesh.agent.provenance.facts.SERVED_MAX": 32,
    "kvmesh.node.purges.log.GONE_KEPT_MAX": 4,
    "kvmesh.agent.purge.matching.VERDICTS_MAX": 128,
    "kvmesh.agent.usage.hot_prefixes.PREFIXES_REMEMBERED_MAX": 64,
    "kvmesh.node.views.savings.PERIOD_S": 300.0,
    "kvmesh.agent.usage.counters.GETS_REMEMBERED_MAX": 64,
    "kvmesh.node.scoring.account.CACHE_TOKENS_ASSUMED": 4096,
    "kvmesh.node.scoring.account.CACHE_TOKENS_MAX": 16_384,
    "kvmesh.node.scoring.history.TABLE_BYTES_MAX": 1 << 20,
    "kvmesh.agent.usage.reported_prompts.LOSSES_MAX": 256,
    "kvmesh.agent.usage.reported_prompts.TABLE_BYTES_MAX": 1 << 18,
    "kvmesh.agent.store.chains.PROMPT_ENDS_MAX": 512,
    "kvmesh.agent.store.store.REFUSED_REMEMBERED_MAX": 256,
    "kvmesh.agent.tiers.hints.TURNS_MAX": 128,
    "kvmesh.agent.tiers.peer_reads.EXPECTED_MAX": 512,
    "kvmesh.agent.tiers.peer_reads.PROBED_MAX": 256,
    "kvmesh.node.web.history.SPAN_S": 60.0,
}
CONNECTOR_BOUNDS = {
    "kvmesh.engines.sglang.labels.GENERATION_PAGES_MIN": 4096,
    "kvmesh.engines.sglang.salts.FIRST_PAGES_MAX": 256,
    "kvmesh.engines.vllm.scheduler.saving.active_saves.CHAIN_CHUNKS_MAX": 2048,
    "kvmesh.engines.vllm.scheduler.saving.saves.HIT_ENDS_MAX": 256,
    "kvmesh.engines.vllm.scheduler.spaces.SPACES_MAX": 64,
}


def lower(bounds):
    for path, bound in bounds.items():
        owner, _, name = path.rpartition(".")
        assert hasattr(pkgutil.resolve_name(owner), name), path
        setattr(pkgutil.resolve_name(owner), name, bound)


def _small_lru_cache(maxsize=128, typed=False, real=functools.lru_cache):
    if isinstance(maxsize, int) and sys._getframe(1).f_globals["__name__"].startswith("kvmesh"):
        maxsize = min(maxsize, CACHED_CALLS_MAX)
    return real(maxsize, typed)


class _MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


def _heap_sizes():
    """They tell memory that is in use from memory that the allocator keeps."""
    gc.collect()
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    malloc = mallinfo()
    sizes = sys.getallocatedblocks(), (malloc.uordblks + malloc.hblkhd) >> 10, malloc.fordblks >> 10
    return dict(zip(HEAP_ROWS, sizes, strict=True))


def _write_census(_signal, _frame):
    """A child counts, so that counting does not add to the memory of the process."""
    path = Path(os.environ[CENSUS_FOLDER], f"{os.getpid()}.json")
    loop = asyncio.get_running_loop()
    with warnings.catch_warnings(action="ignore"):  # the child needs none of the other threads
        child = os.fork()
    if child:
        os.waitpid(child, 0)
        return

    try:
        if not os.fork():  # the process does not wait for its grandchild
            os.closerange(3, os.sysconf("SC_OPEN_MAX"))
            gc.unfreeze()  # a node freezes what it has at its start, which hides the roots
            heap = _heap_sizes()
            sizes = table_sizes(loop) | heap
            path.with_suffix(".new").write_text(json.dumps(sizes))
            path.with_suffix(".new").rename(path)
    finally:
        os._exit(0)


if __name__ == "__main__":
    assert "kvmesh" not in sys.modules, "its caches are made when it is imported"
    functools.lru_cache = _small_lru_cache
    lower(NODE_BOUNDS)
    signal.signal(CENSUS_SIGNAL, _write_census)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")

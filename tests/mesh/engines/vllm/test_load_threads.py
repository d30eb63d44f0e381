"""The vLLM worker's load threads: what a KV cache load has to wait for, and when its completion is reported."""

import itertools
import threading
from contextlib import closing

import pytest
import torch

from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.messages import HeadSlice, LoadJob, LoadPart, LoadSource, StepPlan, WorkerCacheSpec
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.load_stream import ENGINE_LOAD_THREADS
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from tests.support.waiting import wait_until

SPACE = space_of(WorkerCacheSpec(0, (0, 1), (0, 1), 1, 1, 8, 256, 16, "uint8", "x"), "m", "r", "", 256)


def job(name, token=0, **more):
    part = LoadPart(1, [[*range(1, 17)]], False, {0: (HeadSlice(SPACE, SPACE.chain([token] * 256), None, (0, 1)),)})
    return LoadJob(str(name), {0: part}, True, 20.0, **more)


@pytest.fixture
def worker(agents):
    agents.start("a")
    agents.mesh("a").put(SPACE, dict.fromkeys(SPACE.chain([0] * 256), lambda _: None))
    cache = PagedCache([torch.zeros(20, 1, 16, 16, dtype=torch.uint8)], 20)
    with closing(MeshConnectorWorker(AgentLink(connect_to(agents.directory / "a.sock")), {0: cache}, 0)) as made:
        yield made


@pytest.mark.parametrize(("slower", "source"), list(itertools.combinations(reversed(LoadSource), 2)))
def test_hit_into_idle_blocks_does_not_wait_for_slower_loads_or_forward_pass(worker, slower, source):
    worker._wait_for_model = (step_ended := threading.Event()).wait
    try:
        worker.start_kv_transfers(StepPlan([job(number, source=slower) for number in range(ENGINE_LOAD_THREADS)]))
        worker.start_kv_transfers(StepPlan([job("local", source=source)], are_blocks_idle=True))
        assert [*wait_until(worker.take_whole_loads, 10, "it has ended")] == ["local"]
    finally:
        step_ended.set()
    wait_until(lambda: len(worker._loaded) == ENGINE_LOAD_THREADS, 10, "the others have ended")


def test_a_partial_load_is_reported_only_with_its_invalid_blocks(worker):
    worker.start_kv_transfers(StepPlan([job("absent", token=1)]))
    wait_until(lambda: worker._loaded, 10, "it has ended")
    assert not worker.take_whole_loads()
    assert worker.take_report().partial_loads == {"absent": 0}
    assert not worker.take_whole_loads()
    assert (worker.take_finished_loads()[0], len(worker.take_invalid_block_ids())) == ({"absent"}, 16)

"""An engine shares exactly while all its ranks have the named weights, and no pages of others."""

import sys
from types import SimpleNamespace

import pytest
import torch

from kvmesh.engines.sglang.ranks import SeveralRanks
from tests.mesh.engines.sglang.weights import Rank


@pytest.fixture
def store():
    return torch.distributed.HashStore()


@pytest.fixture
def ranks(store):
    return [Rank(SeveralRanks(store)) for _ in range(2)]


def on_all(ranks, *actions):
    """Returns whether each rank shares afterwards."""
    for action in actions:
        for rank in ranks:
            action(rank)
    return [rank.shares() for rank in ranks]


def test_calls_that_change_nothing_end_no_sharing(ranks):
    assert on_all(ranks, Rank.compute, Rank.call, Rank.compute, Rank.flush) == [True, True]


@pytest.mark.parametrize("call", [Rank.call, Rank.flush])
def test_change_of_one_shard_stops_all_ranks(ranks, call):
    ranks[1].write()
    assert on_all(ranks, call) == [False, False]


def test_restored_weights_share_once_every_rank_has_flushed(ranks):
    ranks[1].write()
    on_all(ranks, Rank.flush, Rank.compute)
    ranks[1].write()
    assert on_all(ranks, Rank.call) == [False, False]

    ranks[1].flush()
    assert on_all(ranks) == [False, False], "the first rank has computed with the other's weights"
    ranks[0].flush()
    assert on_all(ranks) == [True, True]


def test_released_weights_are_not_read_and_share_after_their_reload():
    rank = Rank()
    workers = rank.tp_worker
    with rank.watch.call():
        rank.weight_updater.offload_tags.add("weights")
        rank.tp_worker = None
    rank.flush()
    assert rank.shares()

    with rank.watch.call():
        rank.weight_updater.offload_tags.clear()
        rank.tp_worker = workers
        rank.write()  # without a backup, the memory has any content
    assert not rank.shares()

    rank.write()
    rank.call()
    assert rank.shares()


@pytest.mark.parametrize("computes", [False, True])
def test_pages_that_are_computed_during_an_update_are_never_shared(computes):
    rank = Rank()
    rank.compute()
    with rank.watch.call():
        rank.weight_updater._session = object()
    assert not rank.shares()

    if computes:
        rank.compute()
    with rank.watch.call():
        rank.weight_updater._session = None
    assert rank.shares() != computes


def test_only_a_new_revision_names_updated_weights_and_only_without_old_pages():
    rank = Rank()
    rank.watch.use_name("1")
    rank.compute()
    rank.update(flushes=False)

    rank.watch.use_name("2")
    assert not rank.shares()
    rank.flush()
    assert rank.shares()

    for earlier in ("1", None):
        rank.watch.use_name(earlier)
        assert not rank.shares()


def test_draft_model_counts():
    rank = Rank()
    rank.draft_worker = Rank().tp_worker
    rank.flush()
    assert not rank.shares()


def test_rank_that_cannot_read_its_weights_stops_all_and_says_why(ranks):
    del ranks[1].tp_worker
    assert on_all(ranks, Rank.flush) == [False, False]
    assert "cannot tell" in ranks[1].watch.objection().reason


def test_rebalancing_ends_no_sharing_but_a_change_of_a_moved_expert_does(store, monkeypatch):
    """The layout is that of ``sglang/srt/eplb/expert_location_updater.py``: two ranks with two slots each."""
    experts = torch.randn(4, 8)
    placement = SimpleNamespace(num_local_physical_experts=2, physical_to_logical_map_cpu=torch.arange(4)[None])
    parallel = SimpleNamespace(moe_ep_rank=0, moe_tp_rank=0)
    location = SimpleNamespace(get_global_expert_location_metadata=lambda: placement)
    monkeypatch.setitem(sys.modules, "sglang.srt.eplb.expert_location", location)
    monkeypatch.setitem(sys.modules, "sglang.srt.runtime_context", SimpleNamespace(get_parallel=lambda: parallel))

    ranks = []
    for parallel.moe_ep_rank, own in enumerate(experts.split(2)):
        model = torch.nn.ParameterList([own])
        model.routed_experts_weights_of_layer = {0: [own]}
        ranks.append(Rank(SeveralRanks(store), model, eplb_manager=object()))

    def share_after_moving(order):
        experts[:] = experts[order]
        placement.physical_to_logical_map_cpu = placement.physical_to_logical_map_cpu[:, order]
        for parallel.moe_ep_rank, rank in enumerate(ranks):
            rank.compute()
            rank.call()
        return on_all(ranks)

    assert share_after_moving([3, 0, 2, 1]) == [True, True]
    experts[0] += 1
    assert share_after_moving([2, 3, 0, 1]) == [False, False]

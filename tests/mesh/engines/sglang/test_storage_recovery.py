"""The SGLang backend saves pages again that the mesh has lost, and `clear()` stays in effect across restarts."""

import json
import threading

import pytest

from tests.mesh.agent.tiers.drains import keys_on
from tests.mesh.agent.tiers.support import Node
from tests.mesh.engines.sglang import support as engine
from tests.mesh.engines.sglang.fixtures import attach, model, rank
from tests.mesh.engines.sglang.support import contents, equal, host_pool, page_names, places
from tests.support.waiting import wait_until

if True:  # after the support module, which makes SGLang importable
    from kvmesh.engines.sglang import identity, page_index

__all__ = ["attach", "model", "rank"]

NAMES = page_names(4)


def save_last(storage):
    """Save the fourth page, with the first three as its prefix keys, as SGLang does."""
    assert storage.batch_set_v1(NAMES[3:], places(3), engine.Fields(prefix_keys=NAMES[:3])) == [True]


def lose_all(agents, storage):
    agents.stop("a")
    agents.start("a")
    other = page_names(1, "other")
    wait_until(lambda: storage.batch_set_v1(other, places(9)) and storage.batch_exists(other), 20, "it reconnects")
    assert not storage.batch_exists(NAMES)


@pytest.fixture
def saved(agents, attach):
    """A backend whose agent has lost three pages, and its pool."""
    agents.start("a")
    storage = attach("a", pool := host_pool("page_first"))
    assert all(storage.batch_set_v1(NAMES[:3], places(0, 1, 2)))
    lose_all(agents, storage)
    return storage, pool


@pytest.mark.slow  # a backend waits a second before it reconnects
def test_saving_a_page_also_resaves_prefix_pages_that_the_agent_lost(saved):
    storage, pool = saved
    save_last(storage)
    assert all(storage.batch_get_v1(NAMES, places(4, 5, 6, 7)))
    assert equal(contents(pool, 4, 5, 6, 7), contents(pool, 0, 1, 2, 3))


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "during the copy", "by a load"])
def test_lost_page_is_not_resaved_if_overwritten_in_host_pool(saved, monkeypatch, when):
    storage, pool = saved

    def overwrite():
        pool.kv_buffer[1, engine.PAGE + 1, -1] += 1

    if when == "before":
        overwrite()
    elif when == "by a load":
        assert all(storage.batch_get_v1(page_names(1, "other"), places(1)))
    else:
        copy = page_index.copy_page
        monkeypatch.setattr(page_index, "copy_page", lambda *args, **how: overwrite() or copy(*args, **how))
    save_last(storage)
    assert [storage.exists(name) for name in NAMES[:2]] == [True, False]


@pytest.mark.slow
def test_lost_pages_are_not_resaved_after_weight_update(rank, saved):
    storage, _ = saved
    rank.update()
    save_last(storage)
    assert [storage.exists(name) for name in NAMES] == [False, False, False, True]


@pytest.fixture
def slow_weights(monkeypatch):
    """Delay the fingerprinting of weights until the test calls the fixture's function."""
    may_end, read, wait = threading.Event(), identity.weights_fingerprint, engine.weights_read
    monkeypatch.setattr(identity, "weights_fingerprint", lambda *source: may_end.wait(10) and read(*source))
    monkeypatch.setattr(engine, "weights_read", lambda: may_end.is_set() and wait())
    return lambda: (may_end.set(), wait())


def test_pages_computed_before_weights_are_fingerprinted_are_saved_later(agents, attach, slow_weights):
    agents.start("a")
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(NAMES[:3], places(0, 1, 2)))
    slow_weights()
    assert not storage.batch_exists(NAMES)
    save_last(storage)
    assert storage.batch_exists(NAMES) == 4


def clear_files(tmp_path):
    return list(tmp_path.glob("state/kvmesh/sglang-clears/*"))


def test_clear_survives_restart_and_counts_once_for_all_ranks(agents, attach, tmp_path):
    agents.start("a")
    ranks = [attach("a", host_pool("page_first"), tp_rank=rank, tp_size=2) for rank in range(2)]
    other = attach("a", host_pool("page_first"), extra={"tenant": "other"})
    for storage in (*ranks, other):
        assert all(storage.batch_set_v1(NAMES, places(0, 1, 2, 3)))
    for storage in ranks:
        storage.clear()
        assert all(storage.batch_set_v1(NAMES[:1], places(0)))
    assert [json.loads(file.read_text()) for file in clear_files(tmp_path)] == [{"version": 1, "clears": 1}]
    assert attach("a", host_pool("page_first"), tp_rank=1, tp_size=2).batch_exists(NAMES) == 1
    assert attach("a", host_pool("page_first"), extra={"tenant": "other"}).batch_exists(NAMES) == 4


def test_clear_before_weights_are_fingerprinted_is_persisted(agents, attach, slow_weights, tmp_path):
    agents.start("a")
    attach("a", host_pool("page_first")).clear()
    slow_weights()
    assert [json.loads(file.read_text())["clears"] for file in clear_files(tmp_path)] == [1]


@pytest.mark.parametrize("content", ["", '{"version": 2, "clears": 1}', '{"version": 1, "clears": -1}'])
def test_corrupt_clear_count_hides_stored_pages(agents, attach, tmp_path, caplog, content):
    agents.start("a")
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(NAMES, places(0, 1, 2, 3)))
    storage.clear()
    clear_files(tmp_path)[0].write_text(content)
    assert not attach("a", host_pool("page_first")).batch_exists(NAMES)
    assert f"repair or delete {clear_files(tmp_path)[0]}" in caplog.text


def test_unpersisted_clear_still_applies_in_process(agents, attach, tmp_path, caplog, monkeypatch):
    agents.start("a")
    (tmp_path / "no folder").write_text("a file")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "no folder"))  # the agent's own state has its key
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(NAMES, places(0, 1, 2, 3)))
    storage.clear()
    assert not storage.batch_exists(NAMES)
    assert "a restarted engine will find the pages again" in caplog.text


def test_decode_context_parallelism_is_refused(agents, attach, caplog):
    agents.start("a")
    config = {"tp_size": 2, "dcp_size": 2, "is_mla_model": True, "logical_page_size": 2 * engine.PAGE}
    storage = attach("a", host_pool("page_first"), **config)
    storage.batch_set_v1(NAMES, places(0, 1, 2, 3))
    assert not storage.batch_exists(NAMES)
    assert caplog.text.count("decode context parallelism") == 1


@pytest.mark.slow
def test_lost_pages_are_resaved_only_within_the_limit(saved, monkeypatch):
    storage, _ = saved
    monkeypatch.setattr("kvmesh.engines.resaves.ResaveLimit.allows", lambda _, lost, computed: lost <= computed)

    save_last(storage)

    assert not storage.batch_exists(NAMES)


@pytest.mark.parametrize("disks", [(), (1024,)], ids=["memory", "disk"])
def test_limit_on_resaves_does_not_apply_beside_a_large_disk(agents, attach, monkeypatch, disks):
    monkeypatch.setattr("kvmesh.engines.resaves.BURST_SHARE", 0)
    node = Node(agents, "a", disks)
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(NAMES[:3], places(0, 1, 2)))
    node.mesh.delete(list(keys_on([node])))

    save_last(storage)

    assert storage.batch_exists(NAMES) == (4 if disks else 0)

"""SGLang's pages are copied, verified and indexed in one pass, on the checksum threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from kvmesh.client import checksums, hashed_copy, hit
from kvmesh.engines.sglang.memory import MARKER_POOL
from tests.mesh.engines.sglang.pool_storage import cache
from tests.mesh.engines.sglang.support import LAYOUTS, PAGE, contents, equal, host_pool, page_names, places

NAMES = page_names(4)


@pytest.fixture
def mesh(agents, monkeypatch):
    agents.start("a")
    with ThreadPoolExecutor(2) as threads:
        monkeypatch.setattr(checksums, "CHECKSUM_THREADS", 2)
        monkeypatch.setattr(checksums, "CHECKSUM_THREAD_BYTES_MIN", 1)
        monkeypatch.setattr(checksums, "_threads", lambda _: threads)
        yield agents.mesh("a")


def keys_of(storage):
    return [storage.space().key_of(name.encode()) for name in NAMES]


def corrupt(agents, key):
    agent = agents.entered["a"]
    agent.arena.view(agent.store.get(key).offset, 1)[0] ^= 1


@pytest.mark.parametrize("layout", LAYOUTS)
def test_save_and_load_each_read_a_page_once_on_two_threads(mesh, monkeypatch, layout):
    pool = host_pool(layout)
    storage = cache(mesh, pool, deadline_s=30)
    copy_group = hashed_copy._copy_group
    both_run = threading.Barrier(2, timeout=30)
    passes = []

    def counted(chunks):
        both_run.wait()
        passes.extend(chunks)
        return copy_group(chunks)

    monkeypatch.setattr(hashed_copy, "_copy_group", counted)
    monkeypatch.delattr(checksums, "checksums")
    monkeypatch.delattr(hit, "checksums")

    assert all(storage.save(NAMES, places(0, 1, 2, 3)))
    assert all(storage.load(NAMES, places(7, 4, 6, 5)))
    assert equal(contents(pool, 7, 4, 6, 5), contents(pool, 0, 1, 2, 3))
    assert len(passes) == 2 * len(NAMES)


def test_corrupt_page_ends_the_load_and_is_not_saved_again(agents, mesh):
    source = host_pool("page_first")
    target = host_pool("page_first", seed=1)
    storage = cache(mesh, target, deadline_s=30)
    assert all(cache(mesh, source).save(NAMES, places(0, 1, 2, 3)))
    corrupt(agents, keys_of(storage)[2])

    assert storage.load(NAMES, places(4, 5, 6, 7)) == [True, True, False, False]
    assert equal(contents(target, 4, 5), contents(source, 0, 1))

    mesh.delete(keys_of(storage))
    storage.save_again(NAMES, on_this_node=True)
    assert mesh.lookup(storage.space(), keys_of(storage), each=True).there == (True, True, False, False)


def test_page_that_the_agent_had_already_can_be_saved_again(mesh):
    pool = host_pool("layer_first")
    storage = cache(mesh, pool, deadline_s=30)
    assert all(cache(mesh, pool).save(NAMES[:2], places(0, 1)))
    assert all(storage.save(NAMES, places(0, 1, 2, 3)))

    mesh.delete(keys_of(storage))
    storage.save_again(NAMES, on_this_node=True)

    assert equal(storage.load_flat(NAMES, [None] * 4), contents(pool, 0, 1, 2, 3))


def test_page_with_an_equal_checksum_but_another_digest_is_not_saved_again(mesh):
    storage = cache(mesh, host_pool("page_first"))
    assert all(storage.save(NAMES, places(0, 1, 2, 3)))
    mesh.delete(keys_of(storage))

    hashes = storage._index.find(NAMES[1], "").hashes
    storage._index.note(NAMES[1:2], places(1), [hashes._replace(digest=hashes.digest ^ 1 << 127)], "")
    storage.save_again(NAMES, on_this_node=True)

    assert mesh.lookup(storage.space(), keys_of(storage), each=True).there == (True, False, True, True)


def test_corrupt_chunk_does_not_change_the_marker(agents, mesh):
    pool = type(MARKER_POOL, (), {"page_size": PAGE, "layout": "page_first", "dtype": torch.uint8, "layer_num": 0})()
    storage = cache(mesh, pool, deadline_s=30)
    assert all(storage.save(NAMES, places(0, 1, 2, 3)))
    corrupt(agents, keys_of(storage)[3])

    assert storage.load(NAMES, places(0, 1, 2, 3)) == [True, True, True, False]
    assert not storage.pages.marker.any()

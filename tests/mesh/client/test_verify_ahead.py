"""A load that is verified ahead of its copy still gives out only intact chunks, and reports errors in its result."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import kvmesh
from kvmesh.client import checksums
from kvmesh.engines.link import AgentLink
from tests.support.waiting import wait_until

SPACE = kvmesh.Namespace(model="m", revision="r", dtype="uint8", layers=1, kv_heads=1, head_dim=512, chunk_tokens=1)
CHAIN = SPACE.chain(range(8))


@pytest.fixture
def load(agents, monkeypatch):
    """An open load of `CHAIN`, whose reply has arrived. Each chunk is filled with its index."""
    agents.start("a")
    mesh = agents.mesh("a")
    indexes = iter(range(8))
    mesh.put(SPACE, dict.fromkeys(CHAIN, lambda view: view.fill_(next(indexes))))

    opened = AgentLink(lambda: mesh).open_load(SPACE, CHAIN, deadline_s=30)
    wait_until(opened._hit._connection.has_reply, 30, "the agent has replied")

    with ThreadPoolExecutor(2) as threads:
        monkeypatch.setattr(checksums, "CHECKSUM_THREADS", 2)
        monkeypatch.setattr(checksums, "CHECKSUM_THREAD_BYTES_MIN", 2 * SPACE.chunk_bytes)
        monkeypatch.setattr(checksums, "_threads", lambda _: threads)
        yield opened
    opened.close()
    del opened._hit  # pytest keeps a fixture's value, which would keep the arena mapped


@pytest.mark.parametrize("corrupt", [0, 4, 7])
def test_chunks_are_hashed_once_in_groups_and_a_corrupt_one_is_not_copied(agents, load, monkeypatch, corrupt):
    agent = agents.entered["a"]
    agent.arena.view(agent.store.get(CHAIN[corrupt]).offset, 1)[0] ^= 1
    hashed = mock.Mock(wraps=checksums.checksums)
    monkeypatch.setattr(checksums, "checksums", hashed)
    copied = []

    def copy(_first, chunks):
        copied.extend(int(chunk[-1]) for chunk in chunks)
        return lambda: None

    load.verify_ahead()
    load.verify_ahead()
    wait_until(lambda: len(hashed.call_args_list) == 2, 30, "both groups are hashed before the copy")
    loaded = load.copy_batches(3, copy)

    assert [len(call.args[0]) for call in hashed.call_args_list] == [4, 4]
    assert copied == list(range(corrupt))
    assert loaded.count == corrupt
    assert isinstance(loaded.error, kvmesh.CorruptChunkError)


def test_error_while_verifying_ahead_is_kept_for_the_copy(load):
    error = kvmesh.AgentUnavailableError("it has exited")
    with mock.patch.object(type(load._hit._connection), "receive", side_effect=error):
        load.verify_ahead()

    loaded = load.copy_batches(3, mock.Mock())

    assert (loaded.count, loaded.error) == (0, error)

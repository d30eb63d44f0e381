"""Unit tests of the disk tier: its on-disk format, its index and its eviction order."""

from __future__ import annotations

import asyncio
import json
import mmap
import shutil
from pathlib import Path

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.record import HEAD, Record, pack, unpack_all
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import RetentionTable
from kvmesh.agent.store.store import Store
from kvmesh.transport.checksum import checksum
from tests.mesh.agent.disk.support import Node, folder
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE

__all__ = ["folder"]


def test_torn_metadata_record_is_treated_as_a_free_slot() -> None:
    record = Record(b"k" * 32, b"p" * 32, b"s" * 16, 8192, 4096, 7, 1.5, 0.0, 1)
    packed = pack(record)
    assert len(packed) == 256
    assert list(unpack_all(bytes(256) + packed + packed[:100] + bytes(156))) == [(1, record)]


def test_disk_format_v1_is_unchanged() -> None:
    """Later releases must be able to open a disk in this format."""
    assert json.loads(HEAD) == {"format": "kvmesh disk", "version": 1}
    packed = pack(Record(b"k" * 32, b"p" * 32, b"s" * 16, 8192, 4096, 7, 1.5, 0.0, 1))
    assert packed[:80] == b"k" * 32 + b"p" * 32 + b"s" * 16
    assert (
        packed[80:124].hex()
        == "0020000000000000001000000000000007000000000000" + "00000000000000f83f" + "00" * 8 + "01000000"
    )


def test_disk_written_in_format_v1_is_readable(agents: LocalAgents, folder: Path) -> None:
    """The first release with disks wrote ``tests/compat/disk-1``. Never regenerate it."""
    shutil.copytree(Path(__file__).parents[3] / "compat/disk-1", folder / "kvmesh")
    node = Node(agents, folder, disks=(f"{folder}:24KiB",))
    node.wait(lambda stats: stats["disks"][0]["loaded"] == 2)
    chain = SPACE.chain(range(32))
    with node.mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert [view.unique().tolist() for view in hit] == [[1.0], [2.0]]
    assert agents.do(lambda: [chunk.pinned for chunk in node.agent.disk.disks[0].index.hottest()]) == [True, True]


def test_copying_a_chunk_does_not_change_its_lru_position() -> None:
    evicted: list[bytes] = []
    store = Store(4 * 4096, on_admit=lambda _: None, on_evict=lambda chunk: evicted.append(chunk.key))
    store.add_owner("w")

    def write(key: bytes) -> None:
        store.reserve("w", key, b"", 4096)
        store.commit("w", key, 0)

    for key in (b"a", b"b", b"c", b"d"):
        write(key)
    copied = store.begin_copy(b"a")
    assert copied is not None
    write(b"e")
    assert evicted == [b"b"], "what is being copied is not evicted"
    store.end_copy(copied)
    write(b"f")
    assert evicted == [b"b", b"a"], "and it is as cold as before"


def test_disk_evicts_prompt_suffix_before_its_prefix(folder: Path) -> None:
    page = memoryview(mmap.mmap(-1, 4096))
    first, second = ([f"{name}{number}" for number in range(10)] for name in "ab")

    async def scene() -> None:
        disk = Disk(folder, 15 * 4096, RetentionTable())
        await disk.load()
        for chain in (first, second):
            for parent, name in zip(["", *chain], chain, strict=False):
                chunk = Chunk(
                    name.ljust(32).encode(), b"s" * 16, 0, 4096, checksum(page), parent=parent.ljust(32).encode()
                )
                assert await disk.write([(chunk, page)])
            disk.sweep()
        held = {chunk.key.decode().strip() for chunk in disk.index.hottest()}
        await disk.close()
        assert held == {*first[:5], *second}

    asyncio.run(scene())

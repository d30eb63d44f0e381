"""A power cut costs only the last writes, takes no disk out of use, and hides no bytes from a later purge."""

from __future__ import annotations

import asyncio
import functools
import mmap
import os
from collections.abc import AsyncIterator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.holder import NO_AGENT, Claim
from kvmesh.agent.disk.record import HEAD, Record, pack, unpack_all
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import RetentionTable
from kvmesh.keys.label_sets import label_set, pack_labels
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.transport.checksum import checksum
from kvmesh.transport.interface import Outcome, Want
from tests.mesh.agent.disk.fake_drive import PAGE, FakeDrive, Image

# A chunk is named by a letter, which fills its key and its bytes. A capital's chunk ends within its second page.


def key_of(name: str) -> bytes:
    return name.encode() * 32


def bytes_of(name: str) -> bytes:
    return name.encode() * (PAGE + 100 if name.isupper() else PAGE)


def released_image(records: str, data: str, pinned: str = "") -> Image:
    """A disk as releases up to 0.4.0 leave it. Where the two strings differ, a power cut has left a stale record."""
    table = b""
    content = b""
    for name, actual in zip(records, data, strict=True):
        size_bytes = len(bytes_of(name))
        record = Record(key_of(name), b"", b"s", len(content), size_bytes, checksum(bytes_of(name)), 1.0, 0.0, 0)
        table += pack(record._replace(is_pinned=name in pinned))
        content += bytes_of(actual) + bytes(-size_bytes % PAGE)
    return Image(content, table)


def names_in(data: bytes) -> set[str]:
    return set(data[::PAGE].decode()) - {"\0"}


def held(disk: Disk) -> set[str]:
    return {chr(key[0]) for key in disk.index.order.chunks}


def in_loop(test):
    """Run a test on an event loop with the real clock, since a disk has threads."""

    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run


@pytest.fixture
def drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeDrive:
    fake = FakeDrive(tmp_path)
    monkeypatch.setattr("kvmesh.agent.disk.volume.os", fake)
    return fake


@asynccontextmanager
async def opened(drive: FakeDrive, pages: int = 4) -> AsyncIterator[Disk]:
    disk = Disk(drive.folder, pages * PAGE, RetentionTable())
    try:
        await disk.load()
        await settle(disk)
        yield disk
    finally:
        await disk.close()


async def settle(disk: Disk) -> None:
    await asyncio.wrap_future(disk.flush(syncs=False))
    while disk.is_erasing:
        await asyncio.wrap_future(disk.flush(syncs=False))


async def write(disk: Disk, names: str) -> int:
    batch = []
    for name in names:
        view = memoryview(bytes_of(name))
        batch.append((Chunk(key_of(name), b"s" * 16, 0, len(view), checksum(view)), view))
    return len(await disk.write(batch))


async def served(disk: Disk, names: Iterable[str]) -> set[str]:
    wants = [Want(key_of(name), memoryview(mmap.mmap(-1, len(bytes_of(name))))) for name in names]
    done = asyncio.get_running_loop().create_future()
    disk.read(wants, done.set_result)

    landed = [want for want, (outcome, _) in zip(wants, await done, strict=True) if outcome is Outcome.LANDED]
    assert all(want.into.tobytes() == bytes_of(chr(want.key[0])) for want in landed)
    return {chr(want.key[0]) for want in landed}


async def purge(disk: Disk, names: Iterable[str]) -> None:
    disk.delete(set(map(key_of, names)))
    disk.erase_free()
    await settle(disk)


async def sweep(disk: Disk) -> None:
    disk.sweep()
    await settle(disk)


async def check_recovery(drive: FakeDrive, image: Image, survivors: set[str], pages: int = 4) -> None:
    """Check that `image` recovers with correct records, and that a purge leaves only the bytes of `survivors`."""
    drive.boot(image)
    async with opened(drive, pages) as disk:
        loaded = held(disk)
        assert loaded >= survivors
        assert await served(disk, loaded) == loaded

        await purge(disk, loaded - survivors)
        assert names_in(drive.synced.data) == survivors
        assert (disk.state, disk.may_keep_deleted, disk.health.errors) == ("used", False, 0)


@pytest.mark.long  # opens the disk after each possible power cut
@in_loop
async def test_power_cut_at_any_step_costs_only_the_last_batches(drive):
    cuts: dict[Image, set[str]] = {}
    async with opened(drive) as disk:
        last = ""
        for action, names in [(write, "ab"), (write, "cd"), (write, "E"), (write, "fg"), (purge, "f"), (write, "ah")]:
            before = held(disk)
            await action(disk, names)
            cuts |= dict.fromkeys(drive.power_cuts(), before & held(disk) - set(last))
            last = names

        assert disk.stats()["evicted"] >= 5
    cuts |= dict.fromkeys(drive.power_cuts(), held(disk) - set(last))
    cuts[drive.synced] = held(disk)

    for image, survivors in cuts.items():
        await check_recovery(drive, image, survivors)


@in_loop
async def test_a_batch_syncs_its_cleared_records_and_its_data_once(drive):
    async with opened(drive) as disk:
        await write(disk, "abcd")
        drive.calls.clear()

        await write(disk, "efgh")

        assert drive.calls == ["write records", "sync records", *["write data"] * 4, "sync data", "write records"]


@in_loop
async def test_the_last_batch_and_late_labels_are_synced_by_the_next_sweep(drive):
    async with opened(drive) as disk:
        await write(disk, "a")
        disk.index.retention.labels.sets[key_of("a")] = label_set("late")
        disk.save_records([key_of("a")])

        await sweep(disk)
        labels = [record.labels for _, record in unpack_all(drive.synced.records) if record.size_bytes]
        assert labels == [pack_labels(label_set("late"))]

        drive.calls.clear()
        await sweep(disk)
        assert not drive.calls, "an idle disk is left alone"


@pytest.mark.slow  # opens the disk after each possible power cut
@in_loop
async def test_delete_that_a_power_cut_interrupts_is_undone_or_completed(drive):
    drive.boot(released_image("aBc", "aBc"))
    async with opened(drive) as disk:
        disk.delete({key_of("a"), key_of("B")})
        await settle(disk)

    for image in drive.power_cuts():
        drive.boot(image)
        async with opened(drive) as disk:
            assert held(disk) == names_in(drive.synced.data) == await served(disk, "aBc")


@pytest.mark.parametrize(("names", "pinned", "survivors"), [("abcdeF", "aeF", "aeF"), ("abcDe", "aDe", "ae")])
@pytest.mark.long  # opens the disk after each possible power cut
@in_loop
async def test_power_cut_while_shrinking_keeps_pinned_chunks(drive, names, pinned, survivors):
    """Only a pinned chunk that straddles the new end of the disk, as D does, may be lost."""
    drive.boot(released_image(names, names, pinned))
    async with opened(drive) as disk:
        assert await served(disk, names) == set(pinned)

    for image in drive.power_cuts():
        await check_recovery(drive, image, set(survivors), pages=7)


@in_loop
async def test_power_cut_after_the_restart_of_a_killed_agent(drive):
    drive.boot(released_image("abcd", "abcd"))
    with (drive.folder / "kvmesh/records").open("r+b") as records:
        drive.pwrite(records.fileno(), memoryview(bytes(256)), 0)  # the killed agent had evicted one chunk

    async with opened(drive) as disk:
        await write(disk, "e")
        cuts = drive.power_cuts()

    for image in cuts:
        await check_recovery(drive, image, set("bcd"))


@pytest.mark.parametrize("call", ["write records", "sync records", "write data", "sync data"])
@pytest.mark.slow  # opens the disk after each possible power cut
@in_loop
async def test_power_cut_after_an_io_error(drive, call):
    drive.boot(released_image("abcd", "abcd", pinned="ab"))
    async with opened(drive) as disk:
        drive.failing = {call}
        assert await write(disk, "ef") == 0
        await settle(disk)
        assert disk.state == "read only"

        drive.failing = set()
        assert await write(disk, "gh") == 2
        cuts = drive.power_cuts()

    for image in cuts:
        await check_recovery(drive, image, set("ab"))


@in_loop
async def test_stale_records_of_an_earlier_release_do_not_count_against_the_drive(drive, caplog):
    drive.boot(released_image("abcd", "xyzd"))
    async with opened(drive):
        pass  # a clean stop must not vouch for chunks that were never read

    async with opened(drive) as disk:
        assert await served(disk, "abcd") == {"d"}
        assert (disk.state, disk.health.errors, disk.health.corrupt_chunks) == ("used", 0, 3)
    assert caplog.text.count("unclean stop") == 1


@in_loop
async def test_purge_erases_the_bytes_under_stale_records_of_an_earlier_release(drive):
    drive.boot(released_image("abcd", "xbzd"))
    async with opened(drive) as disk:
        await sweep(disk)
        await purge(disk, "xz")
        await sweep(disk)

    for image in drive.power_cuts():
        drive.boot(image)
        async with opened(drive) as disk:
            await purge(disk, "xz")
            assert held(disk) == names_in(drive.synced.data) == set("bd")


@in_loop
async def test_only_the_first_purge_verifies_chunks_even_after_a_power_cut(drive):
    drive.boot(released_image("abcd", "abcd"))
    for reads in (4, 0):
        async with opened(drive) as disk:
            drive.calls.clear()
            await purge(disk, "x")
            assert drive.calls.count("read data") == reads

            await sweep(disk)
            image = drive.synced
        drive.boot(image)


@in_loop
async def test_verification_that_fails_is_reported_and_resumed(drive):
    drive.boot(released_image("abcd", "wxyz"))
    async with opened(drive) as disk:
        drive.failing = {"read data"}
        await purge(disk, "")
        assert (disk.may_keep_deleted, disk.state, len(held(disk))) == (True, "read only", 3)

        drive.failing = set()
        disk.retry_failed()
        await settle(disk)
        assert (disk.may_keep_deleted, names_in(drive.synced.data)) == (False, set())


@pytest.mark.parametrize(
    ("history", "state"),
    [("unclean stop", "used"), ("clean stop", "out of use"), ("read since", "out of use"), ("new", "out of use")],
)
@in_loop
async def test_only_mismatches_from_before_an_unclean_stop_are_excused(drive, history, state):
    async with opened(drive) as disk:
        await write(disk, "abcd")
    async with opened(drive):
        running = drive.synced

    drive.boot(drive.synced if history == "clean stop" else running)
    async with opened(drive) as disk:
        if history == "read since":
            await served(disk, "abcd")
        elif history == "new":
            await write(disk, "efgh")

        (drive.folder / "kvmesh/data").write_bytes(bytes(4 * PAGE))
        assert not await served(disk, held(disk))
        assert disk.state == state


@in_loop
async def test_ranges_that_an_error_left_unerased_get_no_new_chunks_and_are_retried(drive, monkeypatch):
    monkeypatch.setattr("kvmesh.agent.disk.health.DISK_REST_S", 0.0)
    async with opened(drive) as disk:
        await write(disk, "abcd")
        drive.failing = {"read data"}
        await purge(disk, "ac")
        assert await write(disk, "e") == 0

        drive.failing = set()
        await sweep(disk)
        assert (disk.may_keep_deleted, names_in(drive.synced.data)) == (False, set("bd"))


@in_loop
async def test_header_that_a_power_cut_has_zeroed_is_written_again(tmp_path):
    (tmp_path / "kvmesh").mkdir()
    (tmp_path / "kvmesh/head").write_bytes(bytes(len(HEAD)))

    disk = Disk(tmp_path, PAGE, RetentionTable())
    await disk.load()
    await disk.close()

    assert (disk.state, (tmp_path / "kvmesh/head").read_bytes()) == ("used", HEAD)


@in_loop
async def test_appended_provenance_is_synced(tmp_path, monkeypatch):
    file = FactLog(tmp_path / "provenance")
    synced = []
    monkeypatch.setattr(os, "fdatasync", lambda _: synced.append(file.path.read_bytes()))

    for fact in ("first", "second"):
        file.write([fact])
        await file.saving

    assert synced == [file.path.read_bytes()]


@in_loop
async def test_temporary_provenance_of_a_crashed_agent_is_removed(tmp_path):
    (tmp_path / ".provenance.0a1b2c3d").write_text("a customer's label")

    with ThreadPoolExecutor(1) as writer:
        await FactLog(tmp_path / "provenance", writer, Claim(tmp_path, NO_AGENT)).read()

    assert not list(tmp_path.iterdir())

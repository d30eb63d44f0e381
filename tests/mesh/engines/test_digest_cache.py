"""The digest cache: a host hashes each weights file once, and again whenever the cached digest cannot be trusted."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO
from unittest.mock import Mock

import pytest

from kvmesh.engines import digest_cache, weights
from kvmesh.engines.weights import weights_fingerprint
from tests.support.waiting import wait_until

CONTENT = bytes(range(256)) * 4096
FINGERPRINT = "7a33bd78cde652fb8f7261115a92df64"
"""The fingerprint of `CONTENT`, as releases without a digest cache compute it."""
ENTRY = b"kvmesh-digest 1 1b208d2839093774d36c0e13a3df139e f6928bffca1f5121\n"
READ_DIGEST = weights._read_digest
AGE_NS_MIN = digest_cache.AGE_NS_MIN


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(digest_cache, "AGE_NS_MIN", 0)
    monkeypatch.setattr(digest_cache, "POLL_S", 0.001)
    return tmp_path / "state/kvmesh/digests"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "model.safetensors"
    path.write_bytes(CONTENT)
    return path


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Mock:
    counted = Mock(side_effect=READ_DIGEST)
    monkeypatch.setattr(weights, "_read_digest", counted)
    return counted


def overwrite(file: Path) -> None:
    """Change a file's content but keep its inode, size and mtime, as `rsync --inplace --times` does."""
    before = file.stat()

    def has_another_ctime() -> bool:
        file.write_bytes(CONTENT[::-1])
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        return file.stat().st_ctime_ns != before.st_ctime_ns

    wait_until(has_another_ctime, 5, "the clock of the file system has ticked")


def test_weights_are_read_once_and_keep_their_fingerprint(file: Path, folder: Path, reads: Mock) -> None:
    assert [weights_fingerprint(file) for _ in range(3)] == [FINGERPRINT] * 3
    assert reads.call_count == 1
    (entry,) = folder.iterdir()
    assert entry.read_bytes() == ENTRY
    assert [path.stat().st_mode & 0o777 for path in (folder.parent, folder, entry)] == [0o700, 0o700, 0o600]


def test_ctime_change_invalidates_cached_digest(file: Path) -> None:
    weights_fingerprint(file)
    overwrite(file)
    assert weights_fingerprint(file) != FINGERPRINT


@pytest.mark.parametrize("field", ["st_dev", "st_ino", "st_size", "st_mtime_ns", "st_ctime_ns"])
def test_digest_cache_key_covers_each_stat_field(field: str) -> None:
    fields = dict.fromkeys(("st_dev", "st_ino", "st_size", "st_mtime_ns", "st_ctime_ns"), 1)
    both: list[Any] = [SimpleNamespace(**fields), SimpleNamespace(**fields | {field: 2})]
    assert len(set(map(digest_cache._entry_name, both))) == 2


@pytest.mark.parametrize(
    ("mtime_age_s", "ctime_age_s", "ctime_ns", "is_reliable"),
    [(60, 60, 1, True), (60, 1, 1, False), (1, 60, 1, False), (-60, 60, 1, False), (60, 60, 0, False)],
    ids=["old", "a recent ctime", "a recent mtime", "the future", "whole seconds"],
)
def test_file_timestamps_are_trusted_only_if_old_and_of_subsecond_precision(
    monkeypatch: pytest.MonkeyPatch, mtime_age_s: int, ctime_age_s: int, ctime_ns: int, is_reliable: bool
) -> None:
    monkeypatch.setattr(digest_cache, "AGE_NS_MIN", AGE_NS_MIN)
    monkeypatch.setattr(digest_cache, "time", SimpleNamespace(time_ns=lambda: 1000 * 10**9))
    status: Any = SimpleNamespace(
        st_mtime_ns=(1000 - mtime_age_s) * 10**9, st_ctime_ns=(1000 - ctime_age_s) * 10**9 + ctime_ns
    )
    assert digest_cache._has_reliable_times(status) == is_reliable


@pytest.mark.parametrize("limit", ["AGE_NS_MIN", "FILE_BYTES_MIN"])
def test_digest_of_recent_or_small_file_is_not_cached(
    file: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(digest_cache, limit, 10**15)
    assert weights_fingerprint(file) == FINGERPRINT
    assert not folder.exists()


def test_digest_of_file_modified_during_read_is_not_cached(file: Path, folder: Path, reads: Mock) -> None:
    def read_and_change(opened: BinaryIO) -> str:
        digest = READ_DIGEST(opened)
        overwrite(file)
        return digest

    reads.side_effect = read_and_change
    weights_fingerprint(file)
    assert [entry.read_bytes() for entry in folder.iterdir()] == [b""]


@pytest.mark.parametrize(
    "content",
    [b"", ENTRY[:30], ENTRY[:16] + b"x" + ENTRY[17:], ENTRY.replace(b" 1 ", b" 2 "), b"\xff" * 5000, ENTRY * 2],
    ids=["empty", "cut", "another digit", "another version", "no text", "too long"],
)
def test_a_corrupt_entry_is_replaced(file: Path, folder: Path, reads: Mock, content: bytes) -> None:
    weights_fingerprint(file)
    next(folder.iterdir()).write_bytes(content)
    assert [weights_fingerprint(file) for _ in range(2)] == [FINGERPRINT] * 2
    assert reads.call_count == 2


def link_instead(path: Path) -> None:
    path.symlink_to(path.rename(path.with_name("moved")))


def pipe_instead(path: Path) -> None:
    path.unlink()
    os.mkfifo(path, 0o600)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda entry, _: entry.chmod(0o620),
        lambda entry, _: entry.parent.chmod(0o770),
        lambda entry, _: link_instead(entry),
        lambda entry, _: link_instead(entry.parent),
        lambda entry, _: pipe_instead(entry),
        lambda entry, patch: patch.setattr(os, "geteuid", lambda: entry.stat().st_uid + 1),
        lambda entry, patch: patch.setenv("XDG_STATE_HOME", str(entry)),
        lambda _, patch: patch.setattr(fcntl, "flock", Mock(side_effect=OSError("no locks"))),
        lambda entry, patch: (entry.unlink(), patch.setattr(os, "pwrite", Mock(side_effect=OSError("no space")))),
    ],
    ids=["shared", "shared folder", "link", "linked folder", "pipe", "foreign", "no folder", "no locks", "full"],
)
def test_cached_digest_is_ignored_if_entry_is_not_private_to_the_user(
    file: Path, folder: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch, spoil: Callable[[Path, Any], object]
) -> None:
    weights_fingerprint(file)
    spoil(next(folder.iterdir()), monkeypatch)
    assert weights_fingerprint(file) == FINGERPRINT
    assert reads.call_count == 2


def test_weights_read_error_is_raised_and_releases_lock(file: Path, reads: Mock) -> None:
    reads.side_effect = OSError("a bad sector")
    with pytest.raises(OSError, match="a bad sector"):
        weights_fingerprint(file)
    reads.side_effect = READ_DIGEST
    assert [weights_fingerprint(file) for _ in range(2)] == [FINGERPRINT] * 2
    assert reads.call_count == 2


def test_concurrent_ranks_hash_weights_file_only_once(file: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    waiting: set[int] = set()

    def sleep(seconds: float) -> None:
        waiting.add(threading.get_ident())
        time.sleep(seconds)

    def read_late(opened: BinaryIO) -> str:
        wait_until(lambda: len(waiting) == 7, 10, "the others wait")
        return READ_DIGEST(opened)

    clock = SimpleNamespace(sleep=sleep, monotonic=time.monotonic, time_ns=time.time_ns)
    monkeypatch.setattr(digest_cache, "time", clock)
    reads.side_effect = read_late
    with ThreadPoolExecutor(8) as ranks:  # each thread opens the entry itself, so they lock as processes do
        assert list(ranks.map(weights_fingerprint, [file] * 8)) == [FINGERPRINT] * 8
    assert reads.call_count == 1


HANGS = """
import sys
from kvmesh.engines import digest_cache
digest_cache.AGE_NS_MIN = 0
with open(sys.argv[1], "rb") as file:
    digest_cache.cached_digest(file.fileno(), lambda: input("reads\\n"))
"""


@pytest.mark.slow  # starts a process
def test_hung_or_killed_digest_reader_does_not_block_others(
    file: Path, folder: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    with subprocess.Popen([sys.executable, "-c", HANGS, file], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == b"reads\n"
        monkeypatch.setattr(digest_cache, "WAIT_S_MIN", 0.0)
        assert weights_fingerprint(file) == FINGERPRINT
        assert next(folder.iterdir()).read_bytes() == b"", "the other process has the lock"
        other.kill()
        other.wait()
    assert [weights_fingerprint(file) for _ in range(2)] == [FINGERPRINT] * 2
    assert reads.call_count == 2


def test_the_least_recently_used_digests_are_evicted(
    tmp_path: Path, folder: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(digest_cache, "ENTRIES_MAX", 2)
    a, b, c = files = [tmp_path / name for name in "abc"]
    for path in files:
        path.write_bytes(CONTENT)
    for seconds, path in enumerate((a, b)):
        weights_fingerprint(path)
        os.utime(folder / digest_cache._entry_name(path.stat()), (seconds, seconds))
    for path in (a, c, a):
        weights_fingerprint(path)
    assert reads.call_count == 3
    assert set(os.listdir(folder)) == {digest_cache._entry_name(path.stat()) for path in (a, c)}

"""The file that stores the last known members: owner-only, written atomically, and never accessed through a symlink."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from kvmesh.discovery.gossip.network.members_file import (
    MEMBERS_FILE_BYTES_MAX,
    known_members,
    read_members_file,
    retire_members_file,
    write_members_file,
)
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX

V4 = Endpoint(b"\x0a\0\0\1", 7951)
V6 = Endpoint(b"\x20\1\x0d\xb8" + bytes(11) + b"\7", 65535)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "deep" / "state" / "a.members"


def test_members_file_round_trips_and_is_owner_only(path: Path) -> None:
    old = os.umask(0)
    try:
        write_members_file(path, [V4, V6])
    finally:
        os.umask(old)
    assert read_members_file(path) == [V4, V6]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert path.read_text().splitlines()[1:] == ["10.0.0.1:7951", "[2001:db8::7]:65535"]
    write_members_file(path, [])
    assert read_members_file(path) == []
    assert list(path.parent.iterdir()) == [path]
    retire_members_file(path, [])
    retire_members_file(path, [])
    assert read_members_file(path) == []


def test_members_file_entries_are_bounded(path: Path) -> None:
    many = [Endpoint(b"\x0a\0" + number.to_bytes(2, "big"), 1) for number in range(MEMBERS_REMEMBERED_MAX + 5)]
    write_members_file(path, many)
    assert read_members_file(path) == many[:MEMBERS_REMEMBERED_MAX]
    path.write_text("".join(f"10.0.0.{number % 256}:{number + 1}\n" for number in range(1000)))
    assert len(read_members_file(path)) == MEMBERS_REMEMBERED_MAX


def test_invalid_members_file_lines_are_skipped(path: Path) -> None:
    path.parent.mkdir(parents=True)
    lines = [
        b"# 10.0.0.9:1", b"", b"host:7951", b"10.0.0.1", b"10.0.0.1:0", b"10.0.0.1:65536", b"10.0.0.1:-1",
        "10.0.0.1:\u0661".encode(), b"2001:db8::7:65535", b"[10.0.0.1]:7951", b"[2001:db8::7", b"\xff\xfe\0",
        b"  10.0.0.1:7951  ", b"10.0.0.1:7951", b"[::ffff:10.0.0.1]:7951", b"[2001:db8::7]:65535",
    ]  # fmt: skip
    path.write_bytes(b"\n".join(lines))
    assert read_members_file(path) == [V4, V6]


def test_oversized_members_file_is_read_up_to_limit(path: Path) -> None:
    path.parent.mkdir(parents=True)
    with path.open("wb") as file:
        file.write(b"10.0.0.1:7951\n")
        file.truncate(100 * MEMBERS_FILE_BYTES_MAX)
    assert read_members_file(path) == [V4]


def test_symlink_fifo_or_directory_is_not_read_as_members_file(path: Path, tmp_path: Path) -> None:
    path.parent.mkdir(parents=True)
    other = tmp_path / "other"
    other.write_text("10.0.0.1:7951\n")
    path.symlink_to(other)
    assert read_members_file(path) == []
    path.unlink()
    os.mkfifo(path)
    assert read_members_file(path) == []  # must not block until the FIFO has a writer
    path.unlink()
    path.mkdir()
    assert read_members_file(path) == []


def test_write_replaces_symlink_without_following_it(path: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.write_text("mine")
    path.parent.mkdir(parents=True)
    path.symlink_to(other)
    write_members_file(path, [V4])
    assert other.read_text() == "mine"
    assert not path.is_symlink()
    assert read_members_file(path) == [V4]
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("call", ["fsync", "replace", "open"])
def test_failed_write_keeps_old_members_file(path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    write_members_file(path, [V4])

    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(OSError, match="No space left"):
            write_members_file(path, [V6])
    assert read_members_file(path) == [V4]
    assert list(path.parent.iterdir()) == [path]
    write_members_file(path, [V6])
    assert read_members_file(path) == [V6]


def test_members_file_of_another_user_is_not_read(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_members_file(path, [V4])
    monkeypatch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
    assert read_members_file(path) == []


def test_after_leaving_saved_members_are_reused_only_if_seeds_are_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "a.members"
    write_members_file(path, [V4, V6])
    retire_members_file(path, ["one:7951", "two:7951"])
    assert known_members(path, ["two:7951", "one:7951"]) == [V4, V6]
    assert known_members(path, ["other:7951"]) == known_members(path, []) == []
    write_members_file(path, [V4])
    assert known_members(path, ["one:7951", "two:7951"]) == [V4]

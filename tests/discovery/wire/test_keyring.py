"""The keyring: key rotation following memberlist's rules, and the owner-only key file."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.wire.keyring import (
    KEY_FILE_BYTES_MAX,
    Keyring,
    generate_key,
    key_fingerprint,
    key_from_text,
    key_to_text,
)
from kvmesh.discovery.limits import KEYS_PER_RING_MAX

A, B, C = b"a" * 16, b"b" * 24, b"c" * 32


def test_keyring_installs_uses_and_removes_keys() -> None:
    ring = Keyring([A])
    ring.install(B)
    ring.install(B)
    assert (ring.primary, ring.keys) == (A, (A, B))
    ring.use(B)
    assert (ring.primary, ring.keys) == (B, (B, A))
    ring.remove(A)
    ring.remove(A)
    assert ring.keys == (B,)
    assert len(ring.ciphers) == 1


def test_keyring_rejects_invalid_changes() -> None:
    ring = Keyring([A, B, A])
    assert ring.keys == (A, B)
    with pytest.raises(SettingsError, match="primary"):
        ring.remove(A)
    with pytest.raises(SettingsError, match="not installed"):
        ring.use(C)
    for key in (b"", b"x" * 15, b"x" * 33):
        with pytest.raises(SettingsError, match="16, 24 or 32"):
            ring.install(key)
        with pytest.raises(SettingsError):
            Keyring([key])
    with pytest.raises(SettingsError):
        Keyring([])
    full = Keyring([bytes([number]) * 16 for number in range(KEYS_PER_RING_MAX)])
    with pytest.raises(SettingsError, match="remove one"):
        full.install(C)
    full.install(bytes(16))
    assert ring.keys == (A, B)


def test_keyring_repr_shows_fingerprints_instead_of_keys() -> None:
    assert key_fingerprint(A) == key_fingerprint(bytes(A))
    assert len({key_fingerprint(key) for key in (A, B, C)}) == 3
    assert len(key_fingerprint(A)) == 16
    assert key_fingerprint(A) in repr(Keyring([A]))
    assert key_to_text(A) not in repr(Keyring([A]))


def test_generated_key_round_trips_as_text_and_errors_do_not_echo_input() -> None:
    key = generate_key()
    assert len(key) == 32
    assert key != generate_key()
    assert key_from_text(f" {key_to_text(key)}\n") == key
    for text in ("", "x", "not base64!", key_to_text(b"short")):
        with pytest.raises(SettingsError) as caught:
            key_from_text(text)
        assert not text or text not in str(caught.value)


def test_key_file_round_trips_and_is_owner_only(tmp_path: Path) -> None:
    path = tmp_path / "gossip.key"
    Keyring([C, A]).save(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert Keyring.load(path).keys == (C, A)
    assert path.read_text().splitlines()[1:] == [key_to_text(C), key_to_text(A)]
    ring = Keyring.load(path)
    ring.use(A)
    ring.save(path)
    assert Keyring.load(path).keys == (A, C)
    assert os.listdir(tmp_path) == ["gossip.key"]


def test_key_file_tolerates_comments_whitespace_and_bom(tmp_path: Path) -> None:
    path = tmp_path / "gossip.key"
    path.write_text(f"# ours\n\n  {key_to_text(B)}  \n # old\n{key_to_text(A)}")
    path.chmod(0o600)
    assert Keyring.load(path).keys == (B, A)
    path.write_text(f"{key_to_text(B)}\r\n", encoding="utf-8-sig")  # with a BOM, as Notepad can write it
    assert Keyring.load(path).keys == (B,)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o611])
def test_key_file_with_loose_permissions_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "gossip.key"
    Keyring([A]).save(path)
    path.chmod(mode)
    with pytest.raises(SettingsError, match=f"chmod 600 {path}"):
        Keyring.load(path)


@pytest.mark.needs_root("make files of root")
def test_root_owned_key_file_may_be_group_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "gossip.key"
    Keyring([A]).save(path)
    monkeypatch.setattr(os, "geteuid", lambda: 7950)
    path.chmod(0o440)
    assert Keyring.load(path).keys == (A,)
    for mode in (0o460, 0o444):
        path.chmod(mode)
        with pytest.raises(SettingsError, match="can be read by others"):
            Keyring.load(path)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "contains no cluster key"),
        (b"# nothing\n", "contains no cluster key"),
        (b"# one\nnonsense\n", "line 2"),
        (b"kvmesh-reader-1:00", "a read-only key: give the cluster key"),
        (b"\xff\xff", "line 1 is not utf-8 text"),
        (b"#" * (KEY_FILE_BYTES_MAX + 1), "more than"),
    ],
)
def test_key_file_with_invalid_content_is_refused(tmp_path: Path, content: bytes, says: str) -> None:
    path = tmp_path / "gossip.key"
    path.write_bytes(content)
    path.chmod(0o600)
    with pytest.raises(SettingsError, match=says):
        Keyring.load(path)


def test_missing_or_invalid_key_file_path_raises_settings_error(tmp_path: Path) -> None:
    for path in (tmp_path / "none", tmp_path, Path("/dev/null")):
        with pytest.raises(SettingsError, match=r"--key-file .*`kvmesh keygen|not a file"):
            Keyring.load(path)
    with pytest.raises(SettingsError, match="cannot write"):
        Keyring([A]).save(tmp_path / "no" / "folder")
    (tmp_path / "folder").mkdir()
    with pytest.raises(SettingsError, match="cannot write"):
        Keyring([A]).save(tmp_path / "folder")
    assert os.listdir(tmp_path) == ["folder"], "nothing is left beside it"

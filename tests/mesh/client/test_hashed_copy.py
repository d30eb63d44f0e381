"""Hashing many chunks, with and without a copy: the C and Python versions give the bytes and hashes of xxhash."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import xxhash

from kvmesh.client import checksums, hashed_copy
from kvmesh.client.hashed_copy import NO_TARGET, copy_and_hash

MIB = 1 << 20
# Sizes around XXH3's switch of algorithms (240 bytes), its stripes (64) and its blocks (1024).
SIZES = [1, 240, 241, 1023, 1024, 1025, 1087, 1088, 1089, 2048, 2049, 3072, 3073, 5000, 65_536, MIB + 7]


@pytest.fixture(params=["plain", "compiled"])
def version(request, monkeypatch):
    if request.param == "plain":
        monkeypatch.setattr(hashed_copy, "_COMPILED", None)
        monkeypatch.setattr(checksums, "_COMPILED", None)
    elif hashed_copy._COMPILED is None:
        pytest.skip("the C version is not available here")


@pytest.mark.usefixtures("version")
def test_checksums_of_many_buffers_equal_xxhash():
    contents = [random.Random(size).randbytes(size) for size in [0, *SIZES]]

    assert checksums.checksums([*map(memoryview, contents)]) == [*map(xxhash.xxh3_64_intdigest, contents)]


@pytest.mark.usefixtures("version")
@pytest.mark.parametrize("size", SIZES)
def test_scattered_copy_writes_only_its_ranges_and_returns_both_hashes(size):
    rng = random.Random(size)
    content = rng.randbytes(size)
    source = torch.frombuffer(bytearray(content), dtype=torch.uint8)
    hashes = (xxhash.xxh3_64_intdigest(content), xxhash.xxh3_128_intdigest(content))

    for cuts, unit, gap in itertools.product((0, 1, 9), (1, 1024), (3, 64)):
        edges = sorted([0, size, *(rng.randrange(0, size, unit) for _ in range(cuts))])
        target = torch.zeros(size + gap * len(edges), dtype=torch.uint8)
        expected = bytes(gap)
        spans = []
        for start, end in itertools.pairwise(edges):
            spans.append((source.data_ptr() + start, target.data_ptr() + len(expected), end - start))
            expected += content[start:end] + bytes(gap)

        written = [(address, NO_TARGET, size_bytes) for _, address, size_bytes in spans]
        assert copy_and_hash([spans]) == [hashes]
        assert copy_and_hash([written, written]) == [hashes, hashes]
        assert target.numpy().tobytes() == expected


def test_queued_group_does_not_run_after_a_thread_failed_to_start(monkeypatch):
    queued = []
    copied = []

    def submit(*call):
        # CPython, concurrent/futures/thread.py: `submit` queues the work before it starts a thread.
        queued.append(call)
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(checksums, "CHECKSUM_THREADS", 2)
    monkeypatch.setattr(checksums, "_threads", lambda _: SimpleNamespace(submit=submit))
    with pytest.raises(RuntimeError):
        checksums.run_in_groups(copied.extend, [0, 1], MIB)

    [(run, *arguments)] = queued
    run(*arguments)
    assert not copied


def test_error_of_one_group_is_raised_after_the_others_have_ended(monkeypatch):
    both_run = threading.Barrier(2, timeout=30)
    has_raised = threading.Event()
    ran_afterwards = []

    def work(group):
        both_run.wait()
        if group == [0]:
            raise MemoryError
        ran_afterwards.append(has_raised.wait(0.05))

    with ThreadPoolExecutor(2) as threads:
        monkeypatch.setattr(checksums, "CHECKSUM_THREADS", 2)
        monkeypatch.setattr(checksums, "_threads", lambda _: threads)
        with pytest.raises(MemoryError):
            checksums.run_in_groups(work, [0, 1], MIB)
        has_raised.set()

    assert ran_afterwards == [False]

"""The C modules, compared with xxhash and with plain copies.

Each buffer is an allocation of its own that ends with its last byte, so that AddressSanitizer sees any access beyond it
(sanitized.sh). Sizes cluster around the stripes, blocks and steps of the C code.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import random
import socket
from collections.abc import Iterator
from pathlib import Path

import xxhash

from kvmesh.base.units import KIB, MIB
from kvmesh.transport import _hashed_buffer, _sending

from .choices import Case, Choices

EDGES = [0, 64, 240, KIB, 2 * KIB, 3 * KIB, 16 * KIB, 256 * KIB, 512 * KIB]
CONTENT = random.Random(0).randbytes(MIB)
LONG_HASH_BYTES_MIN = 241
"""``copy_and_hash`` implements only XXH3's variant for long inputs."""
ALIGNMENT = 64

_libc = ctypes.CDLL(None)


class Block:
    """A copy of `data` that ends with its allocation, and begins `shift` bytes after an aligned address."""

    def __init__(self, data: bytes, shift: int) -> None:
        self._allocation = ctypes.c_void_p()
        size = ctypes.c_size_t(max(shift + len(data), 1))
        assert _libc.posix_memalign(ctypes.byref(self._allocation), ctypes.c_size_t(ALIGNMENT), size) == 0

        self.address = self._allocation.value + shift
        self.view = _memory_at(self.address, len(data), _WRITABLE)
        self.view[:] = data

    def __del__(self) -> None:
        _libc.free(self._allocation)


_WRITABLE = 0x200
_memory_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)


@contextlib.contextmanager
def open_cases(_folder: Path) -> Iterator[list[Case]]:
    yield [copies, checksums, scattered_copies, transfer]


def copies(choices: Choices) -> str:
    data = _any_data(choices)
    target = _block(choices, bytes(len(data)))

    with contextlib.closing(_hashed_buffer.HashedBuffer(target.view)) as buffer:
        filled = 0
        for piece in choices.pieces(data):
            if choices.one_in(3):
                target.view[filled : filled + len(piece)] = piece
                buffer.written(len(piece))
            else:
                source = _block(choices, piece)
                buffer.copy(source.view, choices.one_in(2))
            filled += len(piece)

        assert target.view == data
        assert buffer.digest() == xxhash.xxh3_64_intdigest(data)
        with contextlib.suppress(ValueError):
            buffer.written(choices.of((-1, 1, 2**63 - 1)))
            raise AssertionError("a full buffer takes more bytes")
    return "equal"


def checksums(choices: Choices) -> str:
    blocks = choices.some(lambda: _block(choices, _any_data(choices)))
    views = [block.view for block in blocks]

    assert _hashed_buffer.checksums(views) == [xxhash.xxh3_64_intdigest(view) for view in views]
    return "equal"


def scattered_copies(choices: Choices) -> str:
    data = CONTENT[:LONG_HASH_BYTES_MIN] + _any_data(choices)
    sources = [_block(choices, piece) for piece in choices.pieces(data)]
    targets = [None if choices.one_in(5) else _block(choices, bytes(len(source.view))) for source in sources]
    pairs = list(zip(sources, targets, strict=True))

    spans = [(source.address, target.address if target else 0, len(source.view)) for source, target in pairs]
    [(low, high)] = _hashed_buffer.copy_and_hash([spans])

    assert high << 64 | low == xxhash.xxh3_128_intdigest(data)
    assert all(target.view == source.view for source, target in pairs if target)
    return "equal"


def transfer(choices: Choices) -> str:
    """Send and receive in turns through a small socket buffer, so that most calls are short."""
    data = CONTENT[:1] + _any_data(choices)
    sources = [_block(choices, piece) for piece in choices.pieces(data)]
    unsent = [source.view for source in sources]
    target = _block(choices, bytes(len(data)))
    steps = itertools.cycle(choices.some(lambda: (choices.of((MIB, 1000, 64 * KIB)), choices.one_in(2)), fewest=1))

    with contextlib.ExitStack() as stack:
        sending, receiving = map(stack.enter_context, socket.socketpair())
        sending.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, choices.of((MIB, 8 * KIB)))
        wake_fd = os.eventfd(0)
        stack.callback(os.close, wake_fd)
        buffer = stack.enter_context(contextlib.closing(_hashed_buffer.HashedBuffer(target.view)))

        filled = 0
        while filled < len(data):
            step_bytes, is_hashed_later = next(steps)
            if unsent:
                with contextlib.suppress(BlockingIOError):
                    _drop_front(unsent, _sending.send(sending.fileno(), unsent, step_bytes, wake_fd, 0))

            wanted = min(step_bytes, len(data) - filled)
            if is_hashed_later:
                count = _sending.receive(receiving.fileno(), target.view[filled:], wanted, wake_fd, 0)
                buffer.written(count)
            else:
                count = buffer.receive(receiving.fileno(), wanted, wake_fd, 0)
            filled += count

        assert target.view == data
        assert buffer.digest() == xxhash.xxh3_64_intdigest(data)
    return "equal"


def _any_data(choices: Choices) -> bytes:
    size = max(choices.of(EDGES) + choices.of((0, 1, -1, 63, 64, -64, -65, choices.below(3000))), 0)
    start = choices.below(256)
    return CONTENT[start : start + size]


def _block(choices: Choices, data: bytes) -> Block:
    return Block(data, shift=choices.of((0, 1, 8, 32)))


def _drop_front(views: list[memoryview], count: int) -> None:
    while views and count >= len(views[0]):
        count -= len(views.pop(0))
    if views:
        views[0] = views[0][count:]

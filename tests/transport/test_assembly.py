"""`Assembly` reassembles chunks from received pieces, and rejects invalid pieces without writing to any buffer."""

from __future__ import annotations

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.frames import CORRUPT_AT_HOLDER, HELD, NOT_HELD, WRONG_SIZE, FrameError, Item
from kvmesh.transport.interface import Landing, Outcome, Slice, Want
from kvmesh.transport.zmq.assembly import Assembly, Fill
from tests.transport.ends import key, pattern, wants

CONTENT = pattern(1, 100)
SUM = checksum(CONTENT)


def piece(index: int, start: int, end: int, sum_: int = SUM, part: Slice | None = None, of: int | None = None) -> Item:
    """An item for bytes `start` to `end` of chunk `index`. With `of`, its checksum is masked for that chunk instead."""
    return Item(index, HELD, mask_checksum(sum_, key(index if of is None else of), part), start, end - start)


def from_socket(opened: socket.socket) -> Fill:
    return lambda filling, into: filling.receive(opened.fileno(), len(into))


def fill(assembly: Assembly, content: bytes, at_once: int = 1 << 30) -> list[Landing]:
    """Feed `content` to the assembly, at most `at_once` bytes at a time."""
    landings = []
    for at in range(0, len(content), at_once):
        landings += assembly.take(memoryview(content)[at : at + at_once])
    return landings


def accept(assembly: Assembly, item: Item, content: bytes) -> list[Landing]:
    """Announce an item to the assembly, and feed it the item's bytes."""
    return assembly.announce([item]) + fill(assembly, content)


def test_interleaved_pieces_of_two_chunks_are_reassembled() -> None:
    wanted = wants([0, 1], 100)
    assembly = Assembly(wanted)
    assert accept(assembly, piece(0, 0, 30), CONTENT[:30]) == []
    assert accept(assembly, piece(1, 0, 99), CONTENT[:99]) == []
    assert accept(assembly, piece(0, 30, 100), CONTENT[30:]) == [Landing(0, Outcome.LANDED, SUM)]
    assert accept(assembly, piece(1, 99, 100), CONTENT[99:]) == [Landing(1, Outcome.LANDED, SUM)]
    assert assembly.complete
    assert wanted[0].into == wanted[1].into == CONTENT


@pytest.mark.parametrize("at_once", [1, 7, 99, 100, 101, 1000])
def test_one_message_may_carry_results_for_several_chunks(at_once: int) -> None:
    wanted = wants([0, 1, 2, 3, 4], [100, 4, 100, 5, 6])
    items = [
        piece(2, 0, 100),
        Item(1, NOT_HELD, 0, 0, 0),
        piece(0, 0, 100, SUM ^ 1),
        Item(3, WRONG_SIZE, 9, 0, 0),
        Item(4, CORRUPT_AT_HOLDER, 8, 0, 0),
    ]
    assembly = Assembly(wanted)
    assert assembly.announce(items) == [
        Landing(1, Outcome.NOT_HELD, 0),
        Landing(3, Outcome.WRONG_SIZE, 9),
        Landing(4, Outcome.CORRUPT, 8),
    ]
    assert assembly.expected == 200
    assert fill(assembly, CONTENT * 2, at_once) == [
        Landing(2, Outcome.LANDED, SUM),
        Landing(0, Outcome.CORRUPT, SUM ^ 1),
    ]
    assert assembly.complete
    assert assembly.expected == 0
    assert wanted[2].into == CONTENT
    assert bytes(wanted[4].into) == b"\xa5" * 6


def test_piece_offsets_are_relative_to_the_slice() -> None:
    part = Slice(5000, 50, 900, 2)
    wanted = Want(key(0), memoryview(bytearray(100)), part, 1 << 20)
    assembly = Assembly([wanted])
    assert accept(assembly, piece(0, 0, 50, part=part), CONTENT[:50]) == []
    assert accept(assembly, piece(0, 50, 100, part=part), CONTENT[50:]) == [Landing(0, Outcome.LANDED, SUM)]
    assert wanted.into == CONTENT


@pytest.mark.parametrize("part", [None, Slice(5000, 100), Slice(5000, 50, 901, 2)])
def test_valid_bytes_of_another_chunk_or_slice_count_as_corrupt(part: Slice | None) -> None:
    """A bit flip in a chunk index or a slice number must not deliver one chunk's bytes as another's."""
    right = Slice(5000, 50, 900, 2)
    into = [memoryview(bytearray(100)) for _ in range(2)]
    assembly = Assembly([Want(key(0), into[0], right, 1 << 20), Want(key(1), into[1], right, 1 << 20)])
    (first,) = accept(assembly, piece(0, 0, 100, part=part), CONTENT)
    (second,) = accept(assembly, piece(1, 0, 100, part=right, of=0), CONTENT)
    assert (first.outcome, second.outcome) == (Outcome.CORRUPT, Outcome.CORRUPT)


def test_receive_takes_available_bytes_up_to_the_limit() -> None:
    wanted = wants([0, 1], 100)
    assembly = Assembly(wanted)
    assembly.announce([piece(0, 0, 100), piece(1, 0, 100)])
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        assert assembly.receive(from_socket(ours), 200) == (0, [])
        theirs.send(CONTENT + CONTENT[:50])
        assert assembly.receive(from_socket(ours), 30) == (30, [])
        assert assembly.receive(from_socket(ours), 170) == (120, [Landing(0, Outcome.LANDED, SUM)])
        theirs.send(CONTENT[50:99])
        theirs.close()
        assert assembly.receive(from_socket(ours), 50) == (49, []), "what came before the end counts"
        with pytest.raises(ConnectionError):
            assembly.receive(from_socket(ours), 1)
    assert (assembly.expected, assembly.complete) == (1, False)
    assert bytes(wanted[1].into[:99]) == CONTENT[:99]


LIES = [
    piece(5, 0, 10),  # a chunk that was not requested
    piece(0, 50, 60),  # a gap
    piece(0, 30, 60),  # overlaps the bytes already received
    piece(0, 0, 40),  # repeats the first piece
    piece(0, 40, 50, sum_=1),  # a different checksum
    piece(0, 40, 40),  # no bytes
    piece(0, 40, 101),  # beyond the end
    Item(0, NOT_HELD, 0, 0, 0),  # not held, although a piece has arrived
    Item(1, NOT_HELD, 0, 0, 5),  # not held, with bytes
    Item(1, CORRUPT_AT_HOLDER, 0, 3, 0),  # corrupt, with an offset
    piece(1, 5, 10),  # a first piece that is not at offset 0
]


@pytest.mark.parametrize("lie", LIES)
def test_invalid_piece_header_is_rejected_and_leaves_buffers_unchanged(lie: Item) -> None:
    wanted = wants([0, 1], 100)
    assembly = Assembly(wanted)
    accept(assembly, piece(0, 0, 40), CONTENT[:40])
    before = [bytes(want.into) for want in wanted]
    with pytest.raises(FrameError):
        assembly.announce([lie])
    assert assembly.expected == 0
    assert [bytes(want.into) for want in wanted] == before


def test_two_pieces_of_a_chunk_in_one_message_are_rejected() -> None:
    assembly = Assembly(wants([0], 100))
    with pytest.raises(FrameError, match="two pieces"):
        assembly.announce([piece(0, 0, 60), piece(0, 60, 100)])


def test_piece_for_an_already_completed_chunk_is_rejected() -> None:
    wanted = wants([0], 100)
    assembly = Assembly(wanted)
    accept(assembly, piece(0, 0, 100), bytes(100))
    with pytest.raises(FrameError):
        assembly.announce([piece(0, 0, 100)])
    assert bytes(wanted[0].into) == bytes(100)


@given(st.lists(st.tuples(*[st.integers(0, n) for n in (3, 3, 1, 12, 12)]), min_size=1, max_size=30), st.integers(1, 9))
def test_random_piece_headers_never_complete_a_chunk_twice(
    drawn: list[tuple[int, int, int, int, int]], at_once: int
) -> None:
    assembly = Assembly(wants([0, 1, 2], 10))
    ended: set[int] = set()
    for item in (Item(*fields) for fields in drawn):
        try:
            landings = assembly.announce([item])
        except FrameError:
            assert assembly.expected == 0
            continue
        for landing in landings + fill(assembly, bytes(item.bytes), at_once):
            assert landing.index not in ended
            ended.add(landing.index)
    assert assembly.complete == (len(ended) == 3)

"""Choices that are drawn from the bytes of a fuzz input, so that a coverage-guided fuzzer can steer them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence


class Choices:
    """Draws from `data`. Once that is used up, each draw is the first option, so every generator ends."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, count: int) -> bytes:
        """The next `count` bytes, or fewer at the end."""
        taken = self._data[self._at : self._at + count]
        self._at += count
        return taken

    def below(self, count: int) -> int:
        width = 1 if count <= 256 else 3
        return int.from_bytes(self.take(width), "little") % max(count, 1)

    def of[T](self, options: Sequence[T]) -> T:
        return options[self.below(len(options))]

    def one_in(self, count: int) -> bool:
        return self.below(count) == count - 1

    def some[T](self, make: Callable[[], T], fewest: int = 0, most: int = 4) -> list[T]:
        count = fewest + self.below(most - fewest + 1)
        return [make() for _ in range(count)]

    def pieces(self, data: bytes, cuts_max: int = 4) -> Iterator[bytes]:
        """`data` in consecutive pieces, none of them empty."""
        cuts = self.some(lambda: self.below(len(data)), most=cuts_max)
        start = 0
        for end in sorted({*cuts, len(data)} - {0}):
            yield data[start:end]
            start = end

    def damaged(self, data: bytes) -> bytes:
        """`data` with a bit flipped, or with bytes cut off, removed, inserted, zeroed or repeated."""
        at = self.below(len(data))
        size = 1 + self.below(16)
        rest = data[at:]

        flipped = bytes(byte ^ (1 << size % 8) for byte in rest[:1]) + rest[1:]
        inserted = self.take(size) + rest
        zeroed = bytes(size) + rest[size:]
        repeated = rest[:size] + rest
        return data[:at] + self.of((flipped, b"", rest[size:], inserted, zeroed, repeated))

    def maybe_damaged(self, data: bytes, one_in: int) -> bytes:
        return self.damaged(data) if self.one_in(one_in) else data

    def tampered(self, frames: list[bytes]) -> bytes:
        """The stream of `frames`, in which one may be damaged, dropped or repeated."""
        at = self.below(len(frames))
        frame = frames[at]
        replacement = self.of((frame, self.damaged(frame), b"", frame + frame))
        return b"".join([*frames[:at], replacement, *frames[at + 1 :]])


Case = Callable[[Choices], str]
"""Checks one input, and returns the name of its outcome. Any exception is a finding."""

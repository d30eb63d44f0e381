"""Processes many items in batches, yielding to the event loop in between so that engines and peers are still served."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence


async def in_turns[T](items: Sequence[T], size: int) -> AsyncIterator[Sequence[T]]:
    """Yield `items` in slices of `size`, and let the event loop run between them."""
    for start in range(0, len(items), size):
        if start:
            await asyncio.sleep(0)
        yield items[start : start + size]

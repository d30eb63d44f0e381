"""Sizes, counts, hashes and lists of names as text, for the CLI and for the sentences that nodes compose."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

NAMES_LISTED_MAX: Final = 3


def size_text(size_bytes: float) -> str:
    """Format a size in binary units, such as ``4.0 GiB``."""
    if abs(size_bytes) < 1024:
        return f"{size_bytes:.0f} B"

    size = size_bytes / 1024
    for unit in ("KiB", "MiB", "GiB"):
        if abs(size) < 1024:
            return f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun in the singular or plural: ``1 chunk``, ``12 chunks``."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def listed(names: Collection[str]) -> str:
    """The first few of the sorted names: ``a, b, c and 5 more``."""
    text = ", ".join(sorted(names)[:NAMES_LISTED_MAX])
    if len(names) > NAMES_LISTED_MAX:
        text += f" and {len(names) - NAMES_LISTED_MAX:,} more"
    return text


def short_hashes(text: str) -> str:
    """The text with each hexadecimal hash cut to its first eight digits, as in a model's revision."""
    return re.sub(r"\b([0-9a-f]{8})[0-9a-f]{8,}\b", r"\1", text)


def natural_order(name: str) -> list[tuple[int, str]]:
    """A sort key that orders node-2 before node-10."""
    return [(len(part) if part.isdigit() else 0, part) for part in re.split(r"(\d+)", name)]

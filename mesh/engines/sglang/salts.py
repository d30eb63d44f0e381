"""Tells the salt of the pages that SGLang saves, which it passes without their request.

All pages of a prompt have the salt of its first one. SGLang names that page in each save if it runs with
``hicache_storage_pass_prefix_keys``. Thread-safe.
"""

from __future__ import annotations

import threading
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.keys.salt_marks import UNMARKED, salt_mark

FIRST_PAGES_MAX: Final = 65_536
"""More than the prompts that an engine's own cache holds. The pages of an older one are saved without a mark."""


class PageSalts:
    """The salt marks of recent prompts, by the name of their first page."""

    def __init__(self) -> None:
        self._marks = BoundedDict[str, int](FIRST_PAGES_MAX)
        self._lock = threading.Lock()

    def add(self, first_page: str, salt: str) -> None:
        """Remember the salt of a request."""
        with self._lock:
            self._marks.put(first_page, salt_mark(salt))

    def mark_of(self, first_page: str) -> int:
        """The mark for the pages of a prompt; `UNMARKED` if it is unknown."""
        return self._marks.get(first_page, UNMARKED)

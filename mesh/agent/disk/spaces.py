"""The descriptions of the namespaces on one disk, saved so that they can be published again after a restart.

The file is replaced as a whole, and there may be a namespace for each tenant. So it is written only after changing by a
fraction, which keeps the amortized cost constant. A crash loses only display names: a purge uses `provenance`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

UNSAVED_SHARE_MAX: Final = 1 / 8


class SpaceDescriptions:
    """The descriptions of one disk, by namespace id. `save` writes them to the file in the background."""

    def __init__(self, save: Callable[[dict[str, Any]], object]) -> None:
        self.by_id: dict[str, Any] = {}
        self._save = save
        self._unsaved = 0
        self._is_loaded = False

    def loaded(self, saved: dict[str, Any]) -> None:
        """Merge the descriptions that were read from the file."""
        self.by_id = saved | self.by_id
        self._is_loaded = True
        self.flush()

    def add(self, space_id: str, description: Any) -> None:
        """Remember the published description of a namespace."""
        if self.by_id.get(space_id) == description:
            return

        self.by_id[space_id] = description
        self._unsaved += 1
        if not description["tenant"] or self._unsaved > UNSAVED_SHARE_MAX * len(self.by_id):
            self.flush()

    def remove(self, space_ids: Iterable[str]) -> None:
        """Forget the descriptions of these namespaces."""
        self._unsaved += sum(self.by_id.pop(space_id, None) is not None for space_id in space_ids)
        if self._unsaved > UNSAVED_SHARE_MAX * len(self.by_id):
            self.flush()

    def flush(self) -> None:
        """Save the descriptions if there are unsaved changes and the file has been loaded."""
        if self._unsaved and self._is_loaded:
            self._unsaved = 0
            self._save(dict(self.by_id))

"""The descriptions of the namespaces on one disk, saved so that they can be published again after a restart.

The file is replaced as a whole, and there may be a namespace for each tenant. So it is written only after growing by a
fraction, which keeps the amortized cost constant. A crash loses only display names: a purge uses `provenance`.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any, Final

from kvmesh.discovery.limits import SPACES_MAX

UNSAVED_SHARE_MAX: Final = 1 / 8


class SpaceDescriptions:
    """The descriptions of one disk, by namespace id. `save` writes them to the file in the background."""

    def __init__(self, save: Callable[[dict[str, Any]], object]) -> None:
        self.by_id: dict[str, Any] = {}
        self._save = save
        self._size_max = 2 * SPACES_MAX
        self._unsaved = 0
        self._is_loaded = False

    def loaded(self, saved: dict[str, Any]) -> None:
        """Merge the descriptions that were read from the file."""
        self.by_id = saved | self.by_id
        self._is_loaded = True
        self._size_max += len(saved)  # the agent does not know these namespaces yet, so do not prune them
        self.flush()

    def add(self, space_id: str, description: Any, known: Container[bytes]) -> None:
        """Remember the published description of a namespace. When full, drops those whose ids are not in `known`."""
        if self.by_id.get(space_id) == description:
            return

        if len(self.by_id) >= self._size_max:
            self.by_id = {name: fields for name, fields in self.by_id.items() if bytes.fromhex(name) in known}
            self._size_max = 2 * max(SPACES_MAX, len(self.by_id))

        self.by_id[space_id] = description
        self._unsaved += 1
        if not description["tenant"] or self._unsaved > UNSAVED_SHARE_MAX * len(self.by_id):
            self.flush()

    def flush(self) -> None:
        """Save the descriptions if there are unsaved changes and the file has been loaded."""
        if self._unsaved and self._is_loaded:
            self._unsaved = 0
            self._save(dict(self.by_id))

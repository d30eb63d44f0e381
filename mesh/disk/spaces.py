"""The descriptions of the namespaces on one disk, saved so that they can be published again after a restart.

The file is replaced as a whole, and there may be a namespace for each user. So it is written only after growing by a
fraction, which keeps the amortized cost constant. A crash loses only display names: a purge uses `provenance`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from kvmesh.discovery.limits import SPACES_MAX

UNSAVED_SHARE_MAX: Final = 1 / 8


class SpaceDescriptions:
    """`save` writes the file soon. `held()`: the ids of the namespaces of which the disk has chunks."""

    def __init__(self, save: Callable[[dict[str, Any]], object], held: Callable[[], Collection[str]]) -> None:
        self.by_id: dict[str, Any] = {}
        self._save, self._held = save, held
        self._unsaved = 0
        self._is_loaded = False

    def loaded(self, found: dict[str, Any]) -> None:
        """Merge the descriptions that were read from the file."""
        self.by_id, self._is_loaded = found | self.by_id, True
        self.flush()

    def add(self, space_id: str, description: Any) -> None:
        """Remember the published description of a namespace."""
        if self.by_id.get(space_id) == description:
            return
        if len(self.by_id) >= 2 * SPACES_MAX:
            held = self._held()
            self.by_id = dict([one for one in self.by_id.items() if one[0] in held][-SPACES_MAX:])
        self.by_id[space_id] = description
        self._unsaved += 1
        if not description["tenant"] or self._unsaved > UNSAVED_SHARE_MAX * len(self.by_id):
            self.flush()

    def flush(self) -> None:
        """Save what the file lacks."""
        if self._unsaved and self._is_loaded:
            self._unsaved = 0
            self._save(dict(self.by_id))

"""Decides whether an SGLang engine still has the weights that its name means: its files, or a user's revision.

A rank objects to sharing unless both hold:

- Its weights have the checksums that they had when they got the name.
- SGLang's own cache has been flushed since it last computed with other weights. Otherwise it could still pass such
  pages to the backend, or continue from them.

While any rank objects, each has a private name. That changes with each call that may change the weights, and with each
flush. The scheduler's thread looks at the weights at the end of these, and so adds nothing to a step. The backend's
threads only read the result.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import uuid
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvmesh.engines.sglang.rank_weights import RankWeights
from kvmesh.engines.sglang.ranks import Ranks

log = logging.getLogger("sglang.kvmesh")


class Objection(NamedTuple):
    """Why an engine shares with no other, as `Notices.set_private` takes it."""

    reason: str
    remedy: str


_NEW_NAME: Final = 'restart the engine, or attach the backend again with the same new "revision" on all replicas'
_UPDATED: Final = Objection("the weights were updated", _NEW_NAME)
_BEING_UPDATED: Final = Objection("the weights are being updated", "call /end_weight_update")
_OLD_PAGES: Final = Objection("SGLang's cache may have pages of other weights", "call /flush_cache")
_OTHER_RANK: Final = Objection("another rank has other weights, or pages of them", f"flush the cache; else {_NEW_NAME}")


class WeightWatch:
    """Watches the `weights` of one rank. The present ones are taken for those of the model's files."""

    def __init__(self, weights: RankWeights, find_ranks: Callable[[], Ranks]) -> None:
        self.is_attached_late = False
        """The engine had computed before it was watched."""
        self.private_name = ""
        self._weights = weights
        self._revision: str | None = None
        self._checksums: dict[str, str] = {}
        self._objection: Objection | None = None
        self._failure: Objection | None = None
        self._has_old_pages = False
        self._steps_at_flush = 0
        self._steps_at_call = 0
        self._is_in_call = False
        self._is_released = False

        with self._no_errors():
            self._ranks = find_ranks()
            self.is_attached_late = weights.steps() > 0
            self._has_old_pages = self.is_attached_late
        self._look()

    @property
    def is_blind(self) -> bool:
        """No name is safe, not even a private one: the weights' memory is released, or changes would go unnoticed."""
        return self._is_released or self._failure is not None

    @property
    def has_computed(self) -> bool:
        """Whether the engine had computed anything before the latest `call`."""
        return self._steps_at_call > 0

    def objection(self) -> Objection | None:
        """Why the engine must use `private_name` now; None if it may share. Thread-safe."""
        if own := self._failure or self._objection:
            return own
        try:
            return _OTHER_RANK if self._ranks.count_objections() else None
        except RuntimeError as error:
            return _cannot_tell(error)

    def use_name(self, revision: str | None) -> None:
        """A backend is attached. A `revision` that is new to this engine names its present weights."""
        with self.call():
            self._revision = revision

    def flushed(self) -> None:
        """SGLang has emptied its cache, and dropped all transfers."""
        with self.call(), self._no_errors():
            self._has_old_pages = False
            self._steps_at_flush = self._weights.steps()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """Wrap anything that may change the weights, or follow a change. Nested calls cost no further look."""
        if self._is_in_call:
            yield
            return

        with self._no_errors():
            self._note_steps()
        self._is_in_call = True
        try:
            yield
        finally:
            self._is_in_call = False
            self._look()

    def give_up(self, error: Exception) -> None:
        """Never share again, and tell the other ranks if that is possible."""
        log.debug("kvmesh cannot watch the weights", exc_info=error)
        if self._failure is None:
            self._failure = _cannot_tell(error)
            with contextlib.suppress(AttributeError, RuntimeError):  # then they have no store either
                self._ranks.count_objections(1)

    def _note_steps(self) -> None:
        """Pages that were computed under a private name must not get a shared one, whichever rank has objected."""
        steps = self._weights.steps()
        if steps != self._steps_at_call and self.objection():
            self._has_old_pages = True
            self._set_objection(self._objection or _OLD_PAGES)
        self._steps_at_call = steps

    def _look(self) -> None:
        self.private_name = uuid.uuid4().hex
        if self._failure is not None:
            return

        with self._no_errors():
            self._is_released = self._weights.is_released()
            if not self._is_released:
                self._set_objection(self._find_objection())

    def _find_objection(self) -> Objection | None:
        if self._weights.is_being_updated():
            return _BEING_UPDATED

        before = self._checksums
        self._checksums = self._weights.checksums()
        has_changed = any(before.get(part, checksum) != checksum for part, checksum in self._checksums.items())
        if has_changed and self._weights.steps() != self._steps_at_flush:
            self._has_old_pages = True

        if not self._is_named():
            return _UPDATED
        return _OLD_PAGES if self._has_old_pages else None

    def _is_named(self) -> bool:
        """Whether each part is as it was when any rank first saw it under this name."""
        name = hashlib.blake2b(json.dumps(self._revision).encode(), digest_size=16).hexdigest()
        checksums = self._checksums
        return checksums == {part: self._ranks.first_checksum(f"{name} {part}", checksums[part]) for part in checksums}

    def _set_objection(self, objection: Objection | None) -> None:
        if change := (objection is not None) - (self._objection is not None):
            self._ranks.count_objections(change)
        self._objection = objection

    @contextlib.contextmanager
    def _no_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - other releases may fail in any way
            self.give_up(error)


def _cannot_tell(error: Exception) -> Objection:
    return Objection(f"it cannot tell whether the weights have changed ({error!r:.120})", "restart the engine")

"""Names an engine's weights after they are updated at runtime, as in reinforcement learning.

The files that an engine started with do not describe updated weights. So an update gives the engine a random name, and
it shares only with itself. Replicas share again if the user names the training run, and each update has a version
(vLLM's ``weight_version``) that the engine has not had before. The name is then (run, version).

An engine has a name that others share while both hold:

- Its weights have the checksum that they had when they got the name.
- vLLM's own cache has been empty since they last changed. Otherwise new requests could continue from blocks of the old
  weights.

Runs in the scheduler's thread.
"""

from __future__ import annotations

import hashlib
import json
import uuid
from collections.abc import Callable
from typing import Final

from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm.messages import WeightChecksum

DEFAULT_VERSIONS: Final = ("", "default")
VERSIONS_MAX: Final = 1 << 18
"""Each version is remembered, since a repeated one may name other weights. Enough for 90 days of two a minute."""
NAME_CHARS_MAX: Final = 128
"""A longer name is replaced by its digest."""

_AFTER_UPDATE: Final = (
    "the weights were updated",
    'restart the engine; or set "training_run", and give each update a new weight_version',
)
_NO_VERSION: Final = "the weights were updated", "give each update a new weight_version"
_OLD_BLOCKS: Final = (
    "vLLM's prefix cache has blocks of older weights",
    "reset it, or pause the engine with clear_cache=true for each update",
)


class WeightUpdates:
    """Tracks the weight updates of one engine. `run`: the user's name for the training run, if any."""

    def __init__(
        self, run: str, read: Callable[[], WeightChecksum | None], is_cache_empty: Callable[[], bool], notices: Notices
    ) -> None:
        """`read`: see `WeightWatch.checksum`. Its first result is taken for that of the engine's files."""
        self._run = run
        self._read = read
        self._is_cache_empty = is_cache_empty
        self._notices = notices
        self._versions: set[str] = set(DEFAULT_VERSIONS)
        self._why_unnamed = _NO_VERSION if run else _AFTER_UPDATE

        self._latest = read() or WeightChecksum.unknown("they are asleep")
        self._has_old_blocks = False
        self._shared_name = ""
        self._named: WeightChecksum | None = self._latest
        """The checksum of the weights that `_shared_name` means. None: those that the engine will wake up with."""

        self.name = ""
        """The suffix of the revision that identifies updated weights. Empty before the first update."""
        self._media_name = ""

    @property
    def media_name(self) -> str:
        """`name` for requests with media. After an update it is private: vLLM may still have old encoder outputs."""
        return self._media_name or self.name

    def version_set(self, version: str) -> None:
        """Give the present weights the name of a weight version, if that is safe. It takes effect with `check`."""
        if not self._run:
            return

        if version in self._versions:
            self._why_unnamed = f"the weight version {version!r:.80} is not a new one", "set a new weight_version"
        elif len(self._versions) >= VERSIONS_MAX:
            self._why_unnamed = f"it has had {VERSIONS_MAX:,} weight versions", "restart the engine"
        else:
            self._versions.add(version)
            self._why_unnamed = _NO_VERSION
            self._shared_name = _name_of(self._run, version)
            self._named = self._read()

    def check(self) -> bool:
        """Look at the weights, and rename them if necessary. Returns whether `name` has changed."""
        is_cache_empty = self._is_cache_empty()
        had_old_blocks = self._has_old_blocks
        if had_old_blocks and not is_cache_empty:
            # No checksum could resume sharing. Each call of an update between steps would cost one.
            if self._run:
                self._notices.set_private(*_OLD_BLOCKS)
            return self._rename(_private_name(), has_new_weights=True)

        has_changed = self._look()
        self._has_old_blocks = has_changed and not is_cache_empty
        is_named = self._latest == self._named

        if is_named and not self._has_old_blocks:
            self._notices.end_private()
            return self._rename(self._shared_name, has_new_weights=has_changed or had_old_blocks)

        self._notices.set_private(*self._why_private(is_named=is_named))
        if has_changed or had_old_blocks or self.name == self._shared_name:
            return self._rename(_private_name(), has_new_weights=True)
        return self._rename(self.name, has_new_weights=False)

    def _look(self) -> bool:
        """Take a new checksum. Returns whether the weights have changed."""
        now = self._read() or WeightChecksum.unknown("they are asleep")
        has_changed = not now.matches(self._latest)

        # After a rebalancing of experts, the same weights have another checksum.
        keeps_name = not has_changed and self._named == self._latest
        if keeps_name or (self._named is None and not now.error):
            self._named = now
        self._latest = now
        return has_changed

    def _rename(self, name: str, *, has_new_weights: bool) -> bool:
        if has_new_weights or self._media_name:  # the latter: old encoder outputs may have gone just now
            self._media_name = _private_name()

        is_new = name != self.name
        self.name = name
        return is_new

    def _why_private(self, *, is_named: bool) -> tuple[str, str]:
        if self._latest.error:
            return f"it cannot tell whether the weights have changed ({self._latest.error})", "restart the engine"
        return _OLD_BLOCKS if is_named else self._why_unnamed


def _name_of(run: str, version: str) -> str:
    name = json.dumps([run, version])
    if len(name) > NAME_CHARS_MAX:
        name = hashlib.blake2b(name.encode(), digest_size=16).hexdigest()
    return f"run {name}"


def _private_name() -> str:
    return f"reset {uuid.uuid4().hex}"

"""Identifies an engine's weights after they are updated at runtime, as in reinforcement learning.

The files that an engine started with do not describe updated weights. So an update gives the engine a random name, and
it shares only with itself. Replicas share again if the user names the training run, and each update has a version
(vLLM's ``weight_version``). The name is then (run, version), if all of this holds:

- The engine has not had this version before, and it is not vLLM's default.
- vLLM's own cache was empty at some time between setting the version and the next forward pass. Otherwise new requests
  could continue from blocks of the old weights.
- No update has begun since, and no reset has followed a forward pass. vLLM resets a connector when the weights may
  change, which may be through a worker extension that we do not see.

vLLM notifies a connector of neither updates nor versions. `watch_engine` intercepts both in vLLM's engine core.

Runs in the scheduler's thread, as the engine core's utility calls do.
"""

from __future__ import annotations

import hashlib
import json
import uuid
from collections.abc import Callable
from typing import Any, Final

from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm import internals

DEFAULT_VERSIONS: Final = ("", "default")
VERSIONS_MAX: Final = 1 << 18
"""Each version is remembered, since a repeated one may name other weights. Enough for 90 days of two a minute."""
NAME_CHARS_MAX: Final = 128
"""A longer name is replaced by its digest."""
UPDATE_CALLS: Final = (
    "start_weight_update", "start_draft_weight_update", "update_weights", "finish_weight_update", "reload_weights",
    "reset_weights",
)  # fmt: skip
"""The methods of vLLM's workers that change weights (``vllm/v1/worker/gpu_worker.py``)."""

_AFTER_RESET: Final = (
    "a sleep, pause or reset may have changed the weights",
    'restart the engine. If its weights never change, set "fixed_weights": true, or from vLLM 0.34 on use '
    "/sleep?reset_connector=false",
)
_AFTER_UPDATE: Final = (
    "the weights were updated",
    'restart the engine; or set "training_run", and give each update a new weight_version',
)
_OLD_BLOCKS: Final = (
    "vLLM's prefix cache has blocks of older weights",
    "pause the engine with clear_cache=true for the next weight version",
)


class WeightUpdates:
    """Tracks the weight updates of one engine. `run`: the user's name for the training run, if any."""

    def __init__(
        self, run: str, is_cache_empty: Callable[[], bool], on_change: Callable[[], None], notices: Notices
    ) -> None:
        """`on_change` is called when `name` has changed."""
        self._run = run
        self._notices = notices
        self._is_cache_empty = is_cache_empty
        self._on_change = on_change
        self._versions: set[str] = set(DEFAULT_VERSIONS)
        self._new_name = ""
        """The shareable name of a newly set weight version. It can be adopted only until the next forward pass."""
        self._why_private: tuple[str, str] | None = None
        """The reason and remedy of a notice that is due."""
        self._was_updated = False
        self.name = ""
        """The suffix of the revision that identifies updated weights. Empty before the first update."""
        self.own_name = ""
        """Like `name`, but random, so never shared with another engine. Empty before the first update."""

    def update_began(self) -> None:
        """Stop sharing with other engines, because the weights are about to change."""
        self._new_name = ""
        self._was_updated = True
        self._stop_sharing()

    def version_set(self, version: str) -> None:
        """Handle a newly set weight version: stop sharing, and resume under the version's name if that is safe."""
        self.update_began()
        if self._run and version in self._versions:
            self._why_private = f"the weight version {version!r:.80} is not a new one", "set a new weight_version"
            self._tell()
        elif len(self._versions) >= VERSIONS_MAX:
            self._why_private = f"it has had {VERSIONS_MAX:,} weight versions", "restart the engine"
            self._tell()
        elif self._run:
            self._versions.add(version)
            name = json.dumps([self._run, version])
            if len(name) > NAME_CHARS_MAX:
                name = _digest(name)
            self._new_name = f"run {name}"
            self.check_cache()

    def cache_reset(self) -> None:
        """Handle a connector reset by vLLM, which may mean changed weights: stop sharing under the current name."""
        self._stop_sharing()
        self.check_cache()

    def check_cache(self) -> None:
        """Adopt a new version's name if vLLM's prefix cache is empty: vLLM does not always report a reset."""
        if self._new_name and self.name != self._new_name and self._is_cache_empty():
            self.name = self._new_name
            self._why_private = None
            self._notices.end_private()
            self._on_change()

    def forward_pass(self) -> None:
        """Called for each step that computes tokens. After that, it is too late to adopt a new version's name."""
        if self._new_name and self.name != self._new_name:
            self._why_private = _OLD_BLOCKS
        self._new_name = ""
        self._tell()

    def _stop_sharing(self) -> None:
        self._why_private = _AFTER_UPDATE if self._was_updated else _AFTER_RESET
        if not self._run:  # a training run usually sets its next version before the next forward pass
            self._tell()

        self.name = self.own_name = f"reset {uuid.uuid4().hex}"
        self._on_change()

    def _tell(self) -> None:
        if self._why_private is not None:
            self._notices.set_private(*self._why_private)
            self._why_private = None


def watch_engine(updates: WeightUpdates) -> bool:
    """Hook `updates` into the engine core that is constructing the caller. False if none is on the call stack."""

    def on_worker_call(method: Any) -> None:
        if method in UPDATE_CALLS:
            updates.update_began()

    return internals.watch_weights(updates.version_set, on_worker_call)


def _digest(name: str) -> str:
    return hashlib.blake2b(name.encode(), digest_size=16).hexdigest()

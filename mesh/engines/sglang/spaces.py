"""The namespaces of one SGLang engine, and when they change.

Nothing is found or saved until the weights were read. While the engine may have other weights than its name means
(`weight_watch`), it shares only with itself. Clearing the storage changes the namespaces too, also across restarts
(`clears`).

Thread-safe.
"""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from kvmesh.engines.notices import Notices
from kvmesh.engines.sglang import clears
from kvmesh.engines.sglang.identity import EXTRA_CONFIG, ServedModel
from kvmesh.engines.sglang.weight_watch import WeightWatch
from kvmesh.engines.weights import RevisionReader
from kvmesh.keys.namespace import Namespace


class PoolSpaces:
    """Builds and caches the namespaces of an engine's pools. `find` identifies its model (`identity.model_of`)."""

    def __init__(
        self, find: Callable[[], ServedModel], notices: Notices, tenant: str = "", watch: WeightWatch | None = None
    ) -> None:
        self._notices = notices
        self._watch = watch
        self._last_weights = ""
        self._clears = 0
        self._clears_path: Path | None = None
        self._lock = threading.Lock()
        self._known: dict[tuple[str, str], Namespace] = {}
        self._model = RevisionReader(
            lambda: self._with_clears(find(), tenant),
            lambda revision: ServedModel("unnamed", revision),
            notices,
            EXTRA_CONFIG,
        )

    def of(self, pool: str, make: Callable[[ServedModel], Namespace]) -> Namespace | None:
        """The current namespace of `pool`. It is built with `make` on first use, and then cached.

        None while the weights are being read, and if the model's cache cannot be shared.
        """
        model = self._model.value
        if model is None:
            return None

        change = self.weights()
        if self._clears:
            change += f" cleared {self._clears}"

        space = self._known.get((pool, change))
        if space is None:
            space = self._known[pool, change] = make(replace(model, revision=model.revision + change))
        return space

    def weights(self) -> str:
        """A suffix of the revision: empty while the engine shares with others, else private to its present weights."""
        if self._watch is None:
            return ""

        with self._lock:  # so that the latest answer sets the notice
            objection = self._watch.objection()
            if objection is None:
                weights = ""
                self._notices.end_private()
            else:
                weights = f" changed {self._watch.private_name}"
                self._notices.set_private(*objection)

            if weights != self._last_weights:
                self._last_weights = weights
                self._known.clear()
        return weights

    def clear(self) -> None:
        """Hide all pages saved so far. Engines with the same clear count still share pages."""
        with self._lock:
            self._clears += 1
            self._store_clears()
        self._known.clear()

    def _with_clears(self, model: ServedModel, tenant: str) -> ServedModel:
        """Add the persisted clear count of earlier processes to the clears received while the weights were hashed.

        Returns `model`, with a unique revision if the persisted count is unreadable.
        """
        path = clears.path_of(model.name, model.revision, tenant)
        try:
            earlier = clears.read(path)
        except (OSError, ValueError) as error:
            self._notices.warn(
                f"kvmesh cannot read how often the storage was cleared ({error}), so it shares this engine's KV cache "
                "with no other engine",
                f"repair or delete {path}",
            )
            return replace(model, revision=f"unknown {uuid.uuid4().hex}")

        with self._lock:
            has_new = self._clears > 0
            self._clears_path = path
            self._clears += earlier
            if has_new:
                self._store_clears()
        return model

    def _store_clears(self) -> None:
        try:
            if self._clears_path is not None:
                clears.raise_to(self._clears_path, self._clears)
        except (OSError, ValueError) as error:
            self._notices.warn(
                f"kvmesh cannot record that the storage was cleared ({error}), so a restarted engine will find the "
                "pages again",
                "set XDG_STATE_HOME to a writable folder, or run kvmesh purge",
                topic="unrecorded clear",
            )

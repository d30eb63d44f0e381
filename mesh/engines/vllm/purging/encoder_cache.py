"""Remembers who has used each output in vLLM's encoder cache, and drops those of a purge.

vLLM shares an output between all requests with that image, whatever their salts. One that a request is still reading
cannot be evicted, so it is dropped when that ends. Runs in the scheduler's thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvmesh.engines.vllm.purging.usage import Selection, Usage


class EncoderCache:
    """The cache of an `EncoderCacheManager` that is still empty. See `PrefixCache` for the arguments."""

    def __init__(
        self, manager: Any, usage_of: Callable[[Any], Usage | None], on_error: Callable[[Exception], None]
    ) -> None:
        self.doomed: set[str] = set()
        """The identifiers of purged outputs that are still cached."""
        self._manager = manager
        self._usage_of = usage_of
        self._on_error = on_error
        self._usages: dict[str, Usage] = {}

        if type(manager).__name__ != "EncoderDecoderCacheManager":  # which keeps no output for a later request
            self._wrap("allocate")
            self._wrap("check_and_update_cache")

    def drop(self, selection: Selection) -> None:
        """Evict the outputs that a request of `selection` has used, and those that earlier calls had to leave."""
        self.doomed.update(identifier for identifier, usage in self._usages.items() if usage in selection)

        manager = self._manager
        for identifier in [identifier for identifier in self.doomed if not manager.cached.get(identifier)]:
            self.doomed.remove(identifier)
            self._usages.pop(identifier, None)
            if identifier in manager.freeable:  # as ``EncoderCacheManager.can_allocate`` evicts
                manager.num_free_slots += manager.freeable.pop(identifier)
                del manager.cached[identifier]
                del manager.num_embeds_by_hash[identifier]
                manager.freed.append(identifier)

    def _wrap(self, name: str) -> None:
        original = getattr(self._manager, name)

        def wrapped(request: Any, input_id: int, *args: Any, **kwargs: Any) -> Any:
            try:
                self._note(request, request.mm_features[input_id].identifier, is_new=name == "allocate")
            except Exception as error:  # noqa: BLE001 - it would end the engine
                self._on_error(error)
            return original(request, input_id, *args, **kwargs)

        setattr(self._manager, name, wrapped)

    def _note(self, request: Any, identifier: str, *, is_new: bool) -> None:
        cached = self._manager.cached
        usage = self._usage_of(request)
        if identifier in cached:
            if usage is not None:
                self._usages[identifier] = usage.joined(self._usages.get(identifier))
        elif is_new and usage is None:
            self.doomed.add(identifier)
        elif is_new and usage is not None:
            if len(self._usages) > 2 * len(cached):
                self._usages = {key: known for key, known in self._usages.items() if key in cached}
            self._usages[identifier] = usage

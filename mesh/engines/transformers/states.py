"""Loads prompts of models with recurrent layers, which keep a state in place of keys and values, such as Qwen3-Next.

A state summarizes all tokens before it and cannot be shortened. So a prompt can continue only where a state was stored.
Two are stored for each prompt. One is at the end of its last whole chunk. The other is where the cached prefix ends,
if no state is there yet: another prompt has diverged at that point, and the next one that does will find the state.

Both snapshots are taken before `generate`, which computes the rest. Only single prompts are supported, since the rows
of a batch would need snapshots at different positions. Runs in the caller's thread.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from kvmesh.engines.link import AgentLink
from kvmesh.engines.transformers.batch import prefix_length
from kvmesh.engines.transformers.cache import PrefixLoader
from kvmesh.engines.transformers.compat import restore_states, set_keys_and_values, states_of
from kvmesh.engines.transformers.prefill import forward_pass
from kvmesh.keys.namespace import Namespace


class StateLoader(PrefixLoader):
    """A `PrefixLoader` for one prompt without padding. `states`: the namespace of the states."""

    def __init__(self, states: Namespace, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._states = states
        [self._chain] = self._chains
        self._known = 0
        """How many chunks of keys and values the mesh has."""
        self._state: dict[str, torch.Tensor] = {}

    def fill(self, model: Any, cache: Any) -> int:
        """Put the prompt, up to its last whole chunk, into `cache`. See `PrefixLoader.fill`."""
        size = self.space.chunk_tokens
        tokens = self._rows[0].tokens
        [chain] = self._chains

        filled = 0
        if self._state and prefix_length(chain, self.loaded.keys) == len(chain):
            filled = len(chain) * size
            set_keys_and_values(cache, self._allocated())
            restore_states(cache, self._state, filled)
        self.loaded.reused = (filled,)

        for end in sorted({self._known, len(self._chain)}):
            if filled < end * size:
                forward_pass(model, cache, tokens[None, filled : end * size])
                filled = end * size
                self.loaded.states[self._states.key_of(self._chain[end - 1])] = {
                    name: state.clone() for name, state in states_of(cache).items()
                }
        return self._width - self.loaded.reused[0]

    def _shorten(self, link: AgentLink) -> None:
        """Load the last recurrent state that the mesh has for the prompt, and truncate the chain to end there."""
        with link.use() as mesh:
            self._known = mesh.lookup(
                self.space, self._chain, deadline_s=self._left_s, prefill_tokens_per_s=self._rate
            ).chunks
            names = [self._states.key_of(key) for key in self._chain[: self._known]]
            there: Sequence[bool] = ()
            if names:
                there = mesh.lookup(self._states, names, deadline_s=self._left_s, each=True).there

        ends = [end for end, is_there in enumerate(there, 1) if is_there]
        end = next((end for end in reversed(ends) if self._load_state(link, names[end - 1])), 0)
        self._chains = [self._chain[:end]]

    def _load_state(self, link: AgentLink, name: bytes) -> bool:
        """Load the recurrent state stored under the key `name` into `_state`. Returns whether that succeeded."""

        def copy(_: int, view: Any) -> None:
            named = view if isinstance(view, Mapping) else dict.fromkeys(self._states.tensors, view)
            self._state = {part: state.to(self._geometry.device, copy=True) for part, state in named.items()}

        terms = {"deadline_s": self._left_s, "stall_s": self._stall_s, "is_reported": self._is_reported}
        loaded = link.load(self._states, [name], copy, **terms)
        self.loaded.bytes_moved += loaded.bytes_moved
        if loaded.error is not None:
            raise loaded.error
        return loaded.count == 1

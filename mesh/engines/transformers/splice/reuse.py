"""Non-prefix KV reuse for `MeshModel`: warms documents, and loads them for a prompt. Runs in the caller's thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch

from kvmesh.base.errors import CallerError, KVMeshError, UnsupportedModelError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.transformers.batch import Row
from kvmesh.engines.transformers.cache import LoadResult, PrefixLoader, publish
from kvmesh.engines.transformers.compat import new_cache
from kvmesh.engines.transformers.identity import ModelIdentity
from kvmesh.engines.transformers.prefill import forward_pass
from kvmesh.engines.transformers.splice.gaps import Gaps
from kvmesh.engines.transformers.splice.near import PIECE_TOKENS, NearLoader, NearTexts, pieces
from kvmesh.engines.transformers.splice.splicer import Splicer, texts_with_runs
from kvmesh.engines.transformers.splice.verdicts import require_check

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Namespace, Tokens


class NonPrefixReuse:
    """Reuses one model's KV cache of texts at other positions of a prompt."""

    def __init__(self, model: Any, tokenizer: Any, identity: ModelIdentity, link: AgentLink) -> None:
        self._model = model
        self._identity = identity
        self._link = link
        self._texts = NearTexts(model, tokenizer)
        self._splicer: Splicer | None = None

    def warm(
        self, documents: Sequence[Tokens], front: Tokens, loader_of: Callable[[Sequence[Row], Namespace], PrefixLoader]
    ) -> int:
        """See `MeshModel.warm`. `loader_of` makes a loader for the prefixes of prompts in a namespace."""
        reason = self._identity.unsupported_reason()
        if reason is None and torch.is_autocast_enabled(self._model.device.type):
            reason = "autocast is on"
        if reason is not None:
            raise UnsupportedModelError(f"the model's KV cache cannot be shared now: {reason}")

        computed = 0
        for document in documents:
            for tokens in self._texts.add_document(document, front):
                computed += self._warm_prompt(Row(0, tokens), loader_of)
        return computed

    def _warm_prompt(self, row: Row, loader_of: Callable[[Sequence[Row], Namespace], PrefixLoader]) -> int:
        """Prefill and store the uncached part of one prompt. Returns how many tokens were prefilled."""
        space = self._identity.current_space()
        loader = loader_of([row], pieces(space))
        loader.load(self._link)

        computed = 0
        cache = new_cache(self._model)
        if not loader.loaded.errors and len(loader.loaded.keys) < len(row.tokens) // PIECE_TOKENS:
            loader.fill(self._model, cache)
            held = int(cache.get_seq_length())
            forward_pass(self._model, cache, row.tokens[None, held:])
            publish(self._link, self._identity, space, [row], cache, loader.loaded, space_of=pieces)
            computed = len(row.tokens) - held

        if loader.loaded.errors:
            raise KVMeshError(f"not all documents were warmed: {loader.loaded.errors[0]}")
        return computed

    def load(
        self, rows: Sequence[Row], near: Sequence[Tokens], sibling: Namespace | None, deadline_s: float
    ) -> tuple[Namespace, Gaps, LoadResult, int]:
        """Load and splice the cached parts of a single prompt. Returns the model's namespace, the partly filled KV
        cache, the load statistics, and the number of tokens reused beyond the exact prefix."""
        if len(rows) != 1 or rows[0].padding:
            raise CallerError("near= takes one prompt at a time, without padding")

        self._identity.update_if_weights_changed()
        space = self._identity.space
        geometry = self._identity.geometry
        tokens = rows[0].tokens.tolist()

        require_check(space, self._model, sibling)
        if self._splicer is None or self._splicer.geometry is not geometry:
            self._splicer = Splicer(self._model, geometry)
        if sibling is not None and sibling.tensors != space.tensors:
            raise CallerError(f"the KV caches of {sibling.model!r} and {space.model!r} differ in shape")

        loader = NearLoader(self._link, geometry, deadline_s)
        near = texts_with_runs(tokens, near)
        prefix = loader.prefix(space, tokens[:-1], self._texts.beginnings(tokens, near))
        texts = (loader.text(sibling or space, text) for text in self._texts.find(tokens, near, behind=prefix.shape[3]))

        gaps = self._splicer.take_over(tokens, [text for text in texts if text.tokens], prefix)
        reused = len(tokens) - len(gaps.columns)
        loader.loaded.reused = (reused,)
        return space, gaps, loader.loaded, reused - prefix.shape[3]

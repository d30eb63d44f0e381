"""Wraps a causal LM of Hugging Face transformers, so that generate() shares its KV cache through the mesh.

    engine = MeshModel(model)                                   # uses the local agent
    result = engine.generate(**tokenizer(text, return_tensors="pt"), max_new_tokens=32)
    result.sequences, result.tokens_reused, result.ttft_s

A call has three steps, all in the caller's thread:

1. *Load.* The longest chain of whole chunks that the mesh has is copied into a new cache, each chunk as it arrives. At
   least one token is left to compute: otherwise generate() would append the whole prompt to the cache again. In a
   batch, some prompts may be prefilled before the others, from where their chunks end (see `batch`).
2. *Generate.* `model.generate` does what it always does (sampling, stopping, streaming), starting from that cache.
3. *Publish.* The new whole chunks of the prompt and of the output are copied from the cache into the arena: the next
   turn of a chat begins with both. This comes last, so it never delays a token. When `generate` returns, other nodes
   can load them.

No failure of the mesh fails `generate`. It costs at most the deadline, which by default is the time that prefilling the
missing tokens would take, and `Generation.mesh_error` describes it. The exception is a hung agent, which delays one
call by another 5 s. A call that the mesh cannot serve runs without it, and `Generation.bypass_reason` says why.
"""

from __future__ import annotations

import logging
import os
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import torch

from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.engines.generation import Generation
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.rate import PrefillRate, probe_rate
from kvmesh.engines.transformers.batch import Row, rows_of, without_filling
from kvmesh.engines.transformers.bypass import bypass_reason, pad_token_id
from kvmesh.engines.transformers.cache import LoadResult, PrefixLoader, chain_of, publish
from kvmesh.engines.transformers.compat import GENERATE_CACHE, StoppingCriteria, StoppingCriteriaList, new_cache
from kvmesh.engines.transformers.identity import ModelIdentity
from kvmesh.engines.transformers.media import EncoderOutputs, takes_media
from kvmesh.engines.transformers.splice.gaps import filled_by_generate
from kvmesh.engines.transformers.splice.near import spliced
from kvmesh.engines.transformers.splice.reuse import NonPrefixReuse
from kvmesh.engines.transformers.states import StateLoader
from kvmesh.keys.namespace import Namespace

__all__ = ["Generation", "MeshModel"]

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Tokens

log = logging.getLogger("kvmesh.engines.transformers")

_ASKED_TO = "asked to"
_NEW_PROMPT = "a prompt of the batch is uncached, and all rows are prefilled together, so hits would gain too little"
_REASONS_MAX = 64
"""The most distinct bypass reasons to count. Some quote a caller's argument, so their number is otherwise unbounded."""


class MeshModel:
    """Wraps a transformers causal LM: loads cached prefixes, prefills the rest, and stores the new KV cache.

    `mesh`: an open `kvmesh.Mesh`, the path of an agent's socket, or None for the default agent, which may start or
    restart at any time. Close the wrapper, or use `with`.
    `name`, `revision`, `tenant`: part of the namespace, so they must be equal on all nodes. The default revision is a
    fingerprint of code, config and weights, and is updated when they change. An explicit revision is not verified:
    after changing the weights, create a `MeshModel` with a new one.
    `chunk_tokens`: smaller chunks give longer hits, but more chunk keys.
    `deadline_s`: the time limit of a load, in seconds. By default it is the measured time to prefill the same tokens,
    and chunks that are faster to recompute are not fetched.
    `tokenizer`: needed by `warm` if it is not in the model's directory.

    Raises `UnsupportedModelError`, with the reason, if the model's KV cache cannot be shared safely.
    """

    def __init__(
        self,
        model: Any,
        mesh: Mesh | str | os.PathLike[str] | None = None,
        *,
        name: str | None = None,
        revision: str | None = None,
        tenant: str = "",
        chunk_tokens: int = CHUNK_TOKENS_DEFAULT,
        deadline_s: float | None = None,
        tokenizer: Any = None,
    ) -> None:
        self.model = model
        self.bypasses: Counter[str] = Counter()
        """The number of calls that bypassed the mesh, by reason."""
        self._identity = ModelIdentity(model, name=name, revision=revision, tenant=tenant, chunk_tokens=chunk_tokens)
        self._rate = PrefillRate(probe_rate(model), deadline_s=deadline_s)

        if mesh is None or isinstance(mesh, (str, os.PathLike)):
            self._link = AgentLink(connect_to(mesh))
            self._owns_mesh = True
        else:
            self._link = AgentLink(connect_to(mesh.socket), mesh=mesh)
            self._owns_mesh = False
        self._non_prefix = NonPrefixReuse(model, tokenizer, self._identity, self._link)

    @property
    def space(self) -> Namespace:
        """The namespace of the chunks that this engine loads and stores, for the model's current weights."""
        return self._identity.current_space()

    @property
    def prefill_tokens_per_s(self) -> float:
        """The measured prefill throughput, in tokens per second. The default deadline depends on it."""
        assert self._rate.tokens_per_s is not None
        return self._rate.tokens_per_s

    def close(self) -> None:
        """Disconnect from the agent, so that later calls bypass the mesh. A `Mesh` that you passed in stays open."""
        if self._owns_mesh:
            self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def warm(self, documents: Sequence[Tokens], *, front: Tokens = ()) -> int:
        """Experimental: prefill documents (token ids) for non-prefix KV reuse with `generate(near=…)`. Returns how many
        tokens were prefilled. Each uncached document is prefilled twice: as a prompt's first document and as a later
        one.

        `front`: the tokens before the documents in every prompt, such as the system prompt. Other processes and models
        infer `front` from the prompt, so they find the cached documents only if one of them directly follows `front`.

        Raises `UnsupportedModelError` if the KV cache cannot be shared at present, and `KVMeshError` if the mesh fails;
        documents stored until then stay cached.
        """
        return self._non_prefix.warm(documents, front, self._loader)

    def generate(
        self,
        input_ids: torch.Tensor,
        *,
        use_mesh: bool = True,
        near: Sequence[Tokens] = (),
        sibling: Namespace | None = None,
        **kwargs: Any,
    ) -> Generation:
        """Run `model.generate(input_ids, **kwargs)` with prefix caching through the mesh, whose failures never raise.

        `input_ids`: `[prompts, tokens]`. Pad a batch on the left (`padding_side="left"`) and pass its `attention_mask`.
        `use_mesh=False`: prefill everything and store nothing, as a baseline.
        `near` (experimental, approximate): non-prefix KV reuse, for a single prompt. Pass the warmed documents or
        earlier prompts (token ids) that overlap with it, in any order. Raises `UncheckedModelError` unless the model
        has passed `kvmesh check`.
        `sibling` (experimental): cross-model KV reuse. Load `near` from the `space` of another model of the same shape.
        This costs much more accuracy, and needs `kvmesh check --sibling`.
        """
        start = time.perf_counter()
        reason = self._bypass_reason(input_ids, kwargs) if use_mesh else _ASKED_TO
        clock = _FirstToken()
        kwargs["stopping_criteria"] = StoppingCriteriaList([clock, *(kwargs.get("stopping_criteria") or ())])
        if reason is not None:
            return self._generate_without_mesh(input_ids, kwargs, clock, start, reason)

        rows = rows_of(input_ids, kwargs.get("attention_mask"))
        if near:
            return self._generate_spliced(input_ids, kwargs, clock, start, rows=rows, near=near, sibling=sibling)
        return self._generate_with_prefix(input_ids, kwargs, clock, start, rows)

    def deadline_s(self, tokens: int) -> float:
        """The time limit for loading `tokens` tokens, in seconds."""
        return self._rate.deadline_s(tokens)

    def _bypass_reason(self, input_ids: Any, kwargs: dict[str, Any]) -> str | None:
        """Why a call has to run without the mesh; None if it can use it."""
        reason = bypass_reason(self.model, input_ids, kwargs) or self._identity.unsupported_reason()
        if reason is None and self._identity.states is not None:
            rows = rows_of(input_ids, kwargs.get("attention_mask"))
            if len(rows) > 1 or rows[0].padding:
                return "a hybrid model's recurrent state is shared only for single prompts without padding"
        return reason

    def _generate_with_prefix(
        self, input_ids: torch.Tensor, kwargs: dict[str, Any], clock: _FirstToken, start: float, rows: Sequence[Row]
    ) -> Generation:
        loader = self._load(rows)
        load_s = time.perf_counter() - start

        cache = new_cache(self.model)
        computed = loader.fill(self.model, cache)
        output = self.model.generate(input_ids, **{GENERATE_CACHE: cache}, **kwargs)

        position = len(rows[0].tokens) - computed / 2 if len(rows) == 1 else None
        self._rate.observe(computed, clock.at - start - load_s, position)
        loader.report(self._link, load_s)

        finished = self._finished(rows, _sequences(output), kwargs)
        published = publish(self._link, self._identity, loader.space, finished, cache, loader.loaded)

        reason = None
        if loader.loaded.is_useless and not any(loader.loaded.reused):
            reason = _NEW_PROMPT
        return _generation(output, rows, loader.loaded, clock, start, load_s=load_s, published=published, reason=reason)

    def _generate_spliced(
        self,
        input_ids: torch.Tensor,
        kwargs: dict[str, Any],
        clock: _FirstToken,
        start: float,
        *,
        rows: Sequence[Row],
        near: Sequence[Tokens],
        sibling: Namespace | None,
    ) -> Generation:
        """Generate with non-prefix KV reuse."""
        deadline_s = self._rate.stall_s(len(rows[0].tokens))
        space, gaps, loaded, tokens_spliced = self._non_prefix.load(rows, near, sibling, deadline_s)
        load_s = time.perf_counter() - start

        with filled_by_generate(self.model, gaps) as cache:
            output = self.model.generate(input_ids, **{GENERATE_CACHE: cache}, **kwargs)

        finished = self._finished(rows, _sequences(output), kwargs)
        published = publish(self._link, self._identity, space, finished, cache, loaded, space_of=spliced)
        generation = _generation(output, rows, loaded, clock, start, load_s=load_s, published=published)
        return replace(generation, tokens_spliced=tokens_spliced)

    def _generate_without_mesh(
        self, input_ids: Any, kwargs: dict[str, Any], clock: _FirstToken, start: float, reason: str
    ) -> Generation:
        media = None
        if reason != _ASKED_TO and takes_media(self.model, kwargs) and self._identity.unsupported_reason() is None:
            media = EncoderOutputs(self.model, self._link, self.space)
            kwargs = media.encode(kwargs)

        counted = reason
        if reason not in self.bypasses and len(self.bypasses) >= _REASONS_MAX:
            counted = "other reasons"
        if counted not in self.bypasses and reason != _ASKED_TO and media is None:
            log.warning("this call and others like it bypass the mesh: %s", reason)
        self.bypasses[counted] += 1

        output = self.model.generate(input_ids, **kwargs)
        if media is not None:
            media.publish()

        rows: list[Row] = []
        if isinstance(input_ids, torch.Tensor) and input_ids.ndim == 2:
            mask = kwargs.get("attention_mask")
            if mask is not None and mask.shape != input_ids.shape:
                mask = None
            rows = rows_of(input_ids, mask)
            if reason == _ASKED_TO:
                self._rate.observe(input_ids.numel(), clock.at - start)

        generation = _generation(output, rows, LoadResult((0,) * len(rows)), clock, start, reason=reason)
        if media is None:
            return generation
        return replace(generation, encoder_outputs_reused=media.reused)

    def _load(self, rows: Sequence[Row]) -> PrefixLoader:
        """Load the cached prefixes. This is I/O-bound, so a second thread checks for changed weights meanwhile."""
        loader = self._loader(rows)
        if max(len(row.tokens) for row in rows) <= self._identity.space.chunk_tokens:
            return loader

        with ThreadPoolExecutor(1) as thread:
            changed = thread.submit(self._identity.update_if_weights_changed)
            loader.load(self._link)

        # Discard the loaded chunks if the weights have changed, whether this call or a concurrent one detected it.
        is_old = changed.result() or loader.space is not self._identity.space
        return self._loader(rows) if is_old else loader

    def _loader(self, rows: Sequence[Row], space: Namespace | None = None) -> PrefixLoader:
        """A loader for the prefixes of the prompts, without their last token."""
        is_request = space is None
        space = space or self._identity.space
        chains = [chain_of(space, row.tokens[:-1]) for row in rows]

        states = self._identity.states
        make = PrefixLoader if states is None else partial(StateLoader, states)
        tokens = sum(map(len, chains)) * space.chunk_tokens
        return make(
            space,
            self._identity.geometry,
            rows,
            chains,
            deadline_s=self.deadline_s(tokens),
            stall_s=self._rate.stall_s(tokens),
            prefill_tokens_per_s=self._rate.break_even_at(tokens / len(rows) / 2),
            is_reported=is_request,
        )

    def _finished(self, rows: Sequence[Row], sequences: torch.Tensor, kwargs: dict[str, Any]) -> list[Row]:
        """Each row's prompt followed by its generated tokens, without the padding after the end of the sequence."""
        pad = pad_token_id(self.model, kwargs) if len(rows) > 1 else None
        return [
            Row(row.padding, without_filling(tokens[row.padding :], pad))
            for row, tokens in zip(rows, sequences.cpu(), strict=True)
        ]


class _FirstToken(StoppingCriteria):
    """Records the time of the first token. generate() calls it after each token; it never stops generation."""

    def __init__(self) -> None:
        self.at = 0.0

    def __call__(self, input_ids: torch.Tensor, scores: Any, **_: Any) -> torch.Tensor:
        if not self.at:
            input_ids[0, -1].item()  # synchronizes with the accelerator, so that the time is accurate
            self.at = time.perf_counter()
        return torch.zeros(input_ids.shape[0], dtype=torch.bool, device=input_ids.device)


def _sequences(output: Any) -> torch.Tensor:
    sequences = output if isinstance(output, torch.Tensor) else output.sequences
    assert isinstance(sequences, torch.Tensor)
    return sequences


def _generation(
    output: Any,
    rows: Sequence[Row],
    loaded: LoadResult,
    clock: _FirstToken,
    start: float,
    *,
    load_s: float = 0.0,
    published: int = 0,
    reason: str | None = None,
) -> Generation:
    prompt_tokens = sum(len(row.tokens) for row in rows)
    prompt_columns = rows[0].padding + len(rows[0].tokens) if rows else 0
    end = time.perf_counter()

    return Generation(
        output=output,
        sequences=_sequences(output),
        prompt_columns=prompt_columns,
        prompt_tokens=prompt_tokens,
        tokens_reused=sum(loaded.reused),
        tokens_reused_by_row=loaded.reused,
        tokens_fetched=loaded.tokens_fetched,
        tokens_computed=prompt_tokens - sum(loaded.reused),
        tokens_published=published,
        bytes_moved=loaded.bytes_moved,
        load_s=load_s,
        ttft_s=(clock.at or end) - start,
        total_s=end - start,
        bypass_reason=reason,
        mesh_error="; ".join(dict.fromkeys(loaded.errors)) or None,
    )

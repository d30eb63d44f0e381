"""`RealSchedulerVllm` with the cache planner and allocator of vLLM 0.35+, and a fake model that verifies its KV cache.

The bytes that the model writes for a token depend on the layer, the head and the token's prefix. In a speculative draft
model's layer they also depend on the lookahead tokens. Rejected draft tokens leave invalid bytes. Before each step,
every byte that a request would read is compared with its expected value. Recurrent states move between blocks as in
``vllm/v1/worker/mamba_utils.py``.
"""

import copy
import dataclasses
import itertools
from unittest import mock

from tests.mesh.engines.vllm import real_scheduler  # isort: skip  # this import selects vLLM's platform

import numpy as np
import torch
from vllm.config import VllmConfig
from vllm.v1.core import kv_cache_planning as planning
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.request import Request
from vllm.v1.worker.utils import allocate_kv_cache

from kvmesh.engines.link import AgentLink
from tests.mesh.engines.vllm.engine_core import EngineCore
from tests.mesh.engines.vllm.families import DRAFTS

CHUNK = 32
PRIME = 2**31 - 1
REJECTED = PRIME
"""Stands in for the prefix hash of a rejected speculative token, so that reading the token's KV cache
fails the test."""


class WrongBytesError(AssertionError):
    """A request would read KV cache that does not match its tokens."""


@dataclasses.dataclass
class Sequence:
    """The state that the fake model keeps for one request between steps."""

    request: Request
    tokens: list
    """The token ids of the prompt and of the whole response, which is derived from the prompt in advance."""
    hashes: np.ndarray
    computed: int = 0
    preemptions: int = -1
    final: int = 0
    """The number of leading tokens whose KV cache in the draft model's layer is final, because the lookahead tokens
    that it depends on are known."""
    known: int = 0
    """The number of tokens known so far: the prompt plus the sampled output."""
    state_blocks: dict = dataclasses.field(default_factory=dict)
    """For each recurrent layer, the id of the block that holds the state after the last accepted token."""


class CheckedModelVllm(real_scheduler.RealSchedulerVllm, EngineCore):
    """vLLM's scheduler with a fake model that verifies every KV cache byte that it reads. The model has the layers of
    `family`, and the connector uses a `FakeMesh`."""

    tokens_max = 1024

    def __init__(
        self, folder, fake_mesh, family, rng, *, ahead=0, asynchronous=False, budget=64, blocks=400, partition=(),
        dcp=1, interleave=1, match_unit=None, **settings,
    ):  # fmt: skip
        """`ahead`: a draft model's lookahead, in tokens; 0 for no draft model. `partition`: the number of layers in
        each pipeline stage. `dcp`: both the tensor-parallel and the decode-context-parallel size. More than one worker
        needs vLLM 0.36. `match_unit`: vLLM's ``--prefix-match-unit``."""
        EngineCore.__init__(self)
        self.rng = rng
        self.ahead = ahead
        self.dcp = dcp
        self.interleave = interleave
        family = family.with_draft(ahead) if ahead else family
        self.layers = {f"model.layers.{number}.attn": layer for number, layer in enumerate(family.layers)}

        self.cache = {name: [] for name in self.layers}
        """For each layer name, the layer's KV cache as one byte array per rank of its pipeline stage."""
        self.sequences = {}
        self.weights = 0
        self.loaded_tokens = self.rejected = self.exported_states = 0

        config = self._config(folder, budget, match_unit, settings)
        config.scheduler_config.async_scheduling = asynchronous
        config.cache_config.kv_cache_layout = family.layout
        # This fake clock jumps 60 s per call, so `AgentLink` reconnects to a lost agent without a delay.
        clock = itertools.count(0.0, 60.0)

        def link(_, **_log):
            return AgentLink(lambda: fake_mesh, clock=lambda: next(clock))

        with (
            mock.patch.object(VllmConfig, "num_prefill_lookahead_tokens", ahead),
            mock.patch("kvmesh.engines.vllm.connector.AgentLink", side_effect=link),
        ):
            cache, by_worker = self._plan(config, partition or [len(self.layers)], blocks)
            groups = cache.kv_cache_groups
            config.cache_config.num_gpu_blocks = blocks
            config.cache_config.block_size = min(group.block_size for group in groups if group.prefix_cacheable)
            self.group_of = {name: index for index, group in enumerate(groups) for name in group.layer_names}

            workers = [self._allocate(config, rank, own, family.layout) for rank, own in enumerate(by_worker)]
            drafts = DRAFTS if ahead else 0
            super().__init__(config, cache, workers, asynchronous=asynchronous, ahead=ahead, drafts=drafts)
            self.run()  # lets the workers report their KV cache specs to the connector's scheduler side

    def _allocate(self, config, rank, cache_config, layout):
        """Allocate a worker's KV cache. Returns the worker's `VllmConfig`, `KVCacheConfig` and tensors."""
        views = allocate_kv_cache(cache_config, torch.device("cpu"), KVCacheLayout[layout])
        for name, view in views.items():
            self.cache[name].append(view.view(torch.uint8).numpy())

        worker_config = copy.copy(config)
        worker_config.parallel_config = copy.copy(config.parallel_config)
        worker_config.parallel_config.rank = rank
        return worker_config, cache_config, views

    def _plan(self, config, partition, blocks):
        """Return the scheduler's `KVCacheConfig`, and that of each worker."""
        if len(partition) == self.dcp == 1:
            groups = planning.get_kv_cache_groups(config, self.layers)
            return (cache := planning.get_kv_cache_config_from_groups(config, groups, blocks)), [cache]

        parallel = config.parallel_config
        parallel.tensor_parallel_size = parallel.decode_context_parallel_size = self.dcp
        parallel.pipeline_parallel_size = len(partition)
        parallel.cp_kv_cache_interleave_size = self.interleave

        layers = iter(self.layers.items())
        stages = [dict(itertools.islice(layers, count)) for count in partition]
        by_worker = [stage for stage in stages for _ in range(self.dcp)]
        config.cache_config.num_gpu_blocks_override = blocks
        groups = planning.get_global_kv_cache_groups(config, by_worker)
        # Skip vLLM's check that the KV cache is large enough: tests use small caches on purpose.
        with mock.patch.object(planning, "_fit_and_check_kv_cache_memory"):
            return planning.plan_kv_cache(config, by_worker, [1 << 30] * len(by_worker), groups)

    def _config(self, folder, budget, match_unit, settings):
        settings = {"revision": "r", "chunk_tokens": CHUNK, "deadline_s": 10, "tails": False, **settings}
        drafts = {"method": "ngram", "num_speculative_tokens": DRAFTS, "prompt_lookup_max": 2, "prompt_lookup_min": 2}
        flags = {"prefix_match_unit": match_unit} if match_unit else {}

        config = real_scheduler.engine_config(
            folder, real_scheduler.mesh_connector(**settings), self.layers, max_model_len=self.tokens_max,
            max_num_batched_tokens=budget, max_num_seqs=6, enable_chunked_prefill=True,
            speculative_config=drafts if self.ahead else None, async_scheduling=False, **flags,
        )  # fmt: skip
        config.scheduler_config.disable_hybrid_kv_cache_manager = False
        config.num_hash_lookahead_tokens = self.ahead
        return config

    # --- the methods of vLLM's EngineCore that update weights --------------------------------------------------------
    def reset_prefix_cache(self, **how):
        return self.scheduler.reset_prefix_cache(**how)

    def write_weights(self, weights):
        super().write_weights(weights)
        self.weights = weights
        for sequence in self.sequences.values():
            sequence.hashes = _hashes(sequence.tokens, weights)

    # --- the interface for tests -------------------------------------------------------------------------------------
    def ask(self, prompt, answer_tokens=4, params=None):
        tokens = list(prompt)
        while len(tokens) < len(prompt) + answer_tokens + 3 * DRAFTS + 3:
            tokens.append(hash(tuple(tokens)) % 1000)

        request = self.add(f"r{len(self.requests)}", prompt, answer_tokens, params)
        self.sequences[request.request_id] = Sequence(request, tokens, _hashes(tokens, self.weights))
        return request

    def answer(self, prompt, answer_tokens=4):
        """Run a request to completion, and return the number of tokens that the connector loaded."""
        before = self.loaded_tokens
        self.ask(prompt, answer_tokens)
        self.run()
        return self.loaded_tokens - before

    # --- the model ---------------------------------------------------------------------------------------------------
    def _prepare_cache(self, plan):
        for source, target in plan.kv_cache_block_copies or ():
            for layer in itertools.chain(*self.cache.values()):
                layer[target] = layer[source]

    def _run_model(self, plan):
        self._exports = getattr(plan, "mamba_prefill_checkpoints", None) or {}
        for load in plan.kv_connector_metadata.plan.loads:
            self.loaded_tokens += self.scheduler.requests[load.request_id].num_computed_tokens

        return [
            self._forward(self.sequences[name], tokens, len(plan.scheduled_spec_decode_tokens.get(name, ())))
            for name, tokens in plan.num_scheduled_tokens.items()
        ]

    def _forward(self, sequence, tokens, drafts):
        """Run one request's forward pass: verify the KV cache that it reads, and write the KV cache of its scheduled
        tokens. Returns the sampled tokens."""
        request = sequence.request
        is_new = sequence.preemptions != request.num_preemptions
        if is_new:
            sequence.preemptions = request.num_preemptions
            sequence.computed = sequence.final = request.num_computed_tokens - tokens
            sequence.known = request.num_tokens

        start = sequence.computed
        accepted = self.rng.randint(0, drafts)
        self.rejected += drafts - accepted
        end = sequence.computed = start + tokens - drafts + accepted
        samples = end >= sequence.known
        sequence.known = max(sequence.known, end + samples)
        final = max(sequence.final, min(end, sequence.known - self.ahead))

        rows = self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        for name, layer in self.layers.items():
            row = np.array(rows[self.group_of[name]])
            if not layer.manager_cls.prefix_cacheable(layer.manager_config):
                for cache in self.cache[name]:
                    cache[row[row > 0]] = 0xEE  # filler bytes: this layer is excluded from prefix caching
            elif layer.manager_cls is managers.MambaManager:
                self._recur(name, row, sequence, start, tokens, drafts, is_new=is_new)
            elif layer.is_draft:
                hashes = sequence.hashes[self.ahead :]
                self._attend(name, row, hashes, start, range(sequence.final, final), start + tokens)
            else:
                self._attend(name, row, sequence.hashes, start, range(start, end), start + tokens)
        sequence.final = final
        return sequence.tokens[end - accepted : end + 1] if samples else []

    def _attend(self, name, row, hashes, start, good, end):
        """Simulate an attention layer for the tokens from `start` to `end`: verify the KV cache that they attend to,
        and write their own. Tokens in the range `good` get valid bytes; later tokens are marked `REJECTED`."""
        layer = self.layers[name]
        caches = self.cache[name]
        ratio = layer.spec.tokens_per_state
        ranks = self.dcp if layer.spec.dcp_sharded else 1
        # Tokens per block, taken from the tensor because vLLM's planner may have enlarged the spec's block size.
        size = caches[0].shape[2] * ratio * ranks

        first = extra = 0
        if layer.manager_cls is managers.SlidingWindowManager:
            first = max(0, start - layer.manager_cls.sliding_window_reach(layer.manager_config))
            extra = layer.manager_config.params.extra_retained_tokens
        elif layer.manager_cls is managers.ChunkedLocalAttentionManager:
            first = start - start % layer.manager_config.params.attention_chunk_size

        read, written = (np.arange(*ends) for ends in ((first, good.start), (good.start, end)))
        read, written = (tokens[(tokens + 1) % ratio == 0] for tokens in (read, written))
        # After a hit in vLLM's own prefix cache, a window's `extra_retained_tokens` may be in null blocks. Do not
        # verify those tokens.
        read = read[(read >= first + extra) | (row[read // size] > 0)]
        assert row[written // size].all()

        def cells(tokens, rank):
            """Return the tokens that `rank` stores under decode context parallelism, and their index into its KV cache
            (vLLM 0.36, ``v1/worker/gpu/block_table.py:404``)."""
            tokens = tokens[tokens % size // ratio // self.interleave % ranks == rank % ranks]
            rounds, rest = np.divmod(tokens % size // ratio, self.interleave * ranks)
            return tokens, (row[tokens // size], slice(None), rounds * self.interleave + rest % self.interleave)

        for rank, cache in enumerate(caches):
            tokens, where = cells(read, rank)
            self._check(name, cache[where], hashes[tokens], tokens)
            tokens, where = cells(written, rank)
            cache[where] = self._content(name, np.where(tokens < good.stop, hashes[tokens], REJECTED))

    def _recur(self, name, row, sequence, start, tokens, drafts, *, is_new):
        """Simulate a recurrent (Mamba) layer: verify the previous state, and write the new states. The state after each
        draft token gets its own block. A state at a block boundary is copied into the block that ends there."""
        size = self.layers[name].spec.block_size
        running = start + tokens - drafts
        index = (start + tokens - 1) // size
        for rank, cache in enumerate(self.cache[name]):
            hashes = sequence.hashes + rank  # ranks hold different heads, so their states must differ
            if start:
                source = row[(start - 1) // size] if is_new else sequence.state_blocks[name]
                self._check(name, cache[[source], :, 0], hashes[[start - 1]], [start - 1])
            for draft in range(drafts + 1):
                value = hashes[running + draft - 1] if running + draft <= sequence.computed else REJECTED
                assert row[index + draft]
                cache[row[index + draft], :, 0] = self._content(name, np.array([value]))[0]
            if (boundary := sequence.computed // size * size) >= running:
                cache[row[boundary // size - 1]] = cache[row[index + boundary - running]]
        sequence.state_blocks[name] = row[index + sequence.computed - running]

        if export := self._exports.get(self.group_of[name], {}).get(sequence.request.request_id):
            offset, block = export
            self.cache[name][0][block, :, 0] = self._content(name, sequence.hashes[[start + offset - 1]])[0]
            self.exported_states += 1

    def _content(self, name, hashes):
        """The expected KV cache bytes of layer `name`, given each token's prefix hash: ``[tokens, heads, bytes]``."""
        _, heads, _, size = self.cache[name][0].shape
        cells = np.arange(heads * size).reshape(heads, size) + 4096 * list(self.layers).index(name) + 1
        return (hashes[:, None, None] * (cells * 2654435761 % 65521 + 1) % 1_000_003).astype(np.uint8)

    def _check(self, name, found, hashes, tokens):
        if len(wrong := (found != self._content(name, hashes)).any((1, 2)).nonzero()[0]):
            raise WrongBytesError(f"{name}: token {tokens[wrong[0]]} of those up to {tokens[-1]} is wrong")


def _hashes(tokens, weights):
    """For each token, a hash of the weights and of the prefix that ends with the token."""
    return np.array(list(itertools.accumulate(tokens, lambda h, t: (h * 48271 + t + 1) % PRIME, initial=weights))[1:])

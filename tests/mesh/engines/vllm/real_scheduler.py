"""Engines of vLLM 0.35's own scheduler, cache planner and allocator, with the connector and a model whose cache can be
checked.

What the model writes for a token depends on the layer, the head and all tokens up to it; in a draft model's layer also
on the tokens that it reads ahead. Rejected drafts leave other bytes. Before each step, every byte that a request would
read is compared. Recurrent states move between blocks as in ``vllm/v1/worker/mamba_utils.py``.
"""

import copy
import dataclasses
import hashlib
import itertools
import json
import time
from unittest import mock

import numpy as np
import torch
import vllm.platforms
from vllm.platforms.cpu import CpuPlatform

vllm.platforms._current_platform = CpuPlatform()

if True:  # after the platform is set
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.engine.arg_utils import EngineArgs
    from vllm.sampling_params import SamplingParams
    from vllm.v1.core import kv_cache_planning as planning
    from vllm.v1.core import kv_cache_utils
    from vllm.v1.core import single_type_kv_cache_manager as managers
    from vllm.v1.core.sched.async_scheduler import AsyncScheduler
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.outputs import DraftTokenIds, KVConnectorOutput, ModelRunnerOutput
    from vllm.v1.request import Request
    from vllm.v1.structured_output import StructuredOutputManager
    from vllm.v1.worker.utils import allocate_kv_cache

    from kvmesh.engines.link import AgentLink
    from tests.mesh.engines.vllm.families import DRAFTS
    from tests.mesh.engines.vllm.test_real_scheduler import CONFIG, _Layer

CHUNK = 32
PRIME = 2**31 - 1
REJECTED = PRIME
"""In place of a prefix's hash: bytes that no request may read."""


class WrongBytesError(AssertionError):
    """A request would read what its tokens do not give."""


@dataclasses.dataclass
class Sequence:
    """The worker's view of a request."""

    request: Request
    tokens: list
    """With the whole answer, which depends only on the prompt."""
    hashes: np.ndarray
    computed: int = 0
    preemptions: int = -1
    final: int = 0
    """The tokens for which the draft model has read all that it needs."""
    known: int = 0
    """Its prompt and the tokens that were sampled."""
    state_blocks: dict = dataclasses.field(default_factory=dict)
    """By layer, the block that has the accepted recurrent state."""


class RealSchedulerVllm:
    """One engine at a `Shelf`."""

    def __init__(
        self, folder, fake_mesh, family, rng, *, ahead=0, asynchronous=False, budget=64, blocks=400, partition=(), dcp=1,
        interleave=1, match_unit=None, **settings,
    ):  # fmt: skip
        """`ahead`: there is a draft model, which reads so many tokens ahead. `partition`: the layers of each pipeline
        stage. `dcp`: the size of tensor and of decode context parallelism. Several workers need vLLM 0.36.
        `match_unit`: ``--prefix-match-unit``."""
        self._flags = {"prefix_match_unit": match_unit} if match_unit else {}
        self.dcp, self.interleave = dcp, interleave
        self.rng, self.ahead, self.asynchronous = rng, ahead, asynchronous
        family = family.with_draft(ahead) if ahead else family
        self.layers = {f"model.layers.{number}.attn": layer for number, layer in enumerate(family.layers)}
        settings = {"revision": "r", "chunk_tokens": CHUNK, "deadline_s": 10, "tails": False, **settings}
        config = self._config(folder, budget, settings)
        config.cache_config.kv_cache_layout = family.layout
        clock = itertools.count(0.0, 60.0)  # a lost agent is tried again at once

        def link(_, **_log):
            return AgentLink(lambda: fake_mesh, clock=lambda: next(clock))

        with (
            mock.patch.object(VllmConfig, "num_prefill_lookahead_tokens", ahead),
            mock.patch("kvmesh.engines.vllm.connector.AgentLink", side_effect=link),
        ):
            cache, worker_caches = self._plan(config, partition or [len(self.layers)], blocks)
            groups = cache.kv_cache_groups
            config.cache_config.num_gpu_blocks = blocks
            config.cache_config.block_size = min(group.block_size for group in groups if group.prefix_cacheable)
            self.group_of = {name: index for index, group in enumerate(groups) for name in group.layer_names}
            self.workers, self.cache = [], {name: [] for name in self.layers}
            """By layer, its bytes on each rank of its stage."""
            for rank, own in enumerate(worker_caches):
                views = allocate_kv_cache(own, torch.device("cpu"), KVCacheLayout[family.layout])
                for name, view in views.items():
                    self.cache[name].append(view.view(torch.uint8).numpy())
                its_config = copy.copy(config)
                its_config.parallel_config = copy.copy(config.parallel_config)
                its_config.parallel_config.rank = rank
                self.workers.append(KVConnectorFactory.create_connector(its_config, KVConnectorRole.WORKER, own))
                self.workers[-1].register_kv_caches(views)
            self._aggregator = KVOutputAggregator(len(self.workers))
            block, hash_block = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
            self.scheduler = (AsyncScheduler if asynchronous else Scheduler)(
                config, cache, StructuredOutputManager(config), block, hash_block_size=hash_block
            )
            self.scheduler.num_lookahead_tokens = DRAFTS if ahead else 0
            kv_cache_utils.init_none_hash(_digest)
            self._hasher = kv_cache_utils.get_request_block_hasher(hash_block, _digest, ahead)
            self.sequences, self._output, self._numbers = {}, None, itertools.count()
            self.weights, self.responses = 0, {}
            self.loaded_tokens = self.rejected = self.short_loads = self.exported_states = 0
            self.run()  # the workers report their caches

    def _plan(self, config, partition, blocks):
        """The cache as the scheduler knows it, and that of each worker."""
        if len(partition) == self.dcp == 1:
            groups = planning.get_kv_cache_groups(config, self.layers)
            return (cache := planning.get_kv_cache_config_from_groups(config, groups, blocks)), [cache]
        parallel, layers = config.parallel_config, iter(self.layers.items())
        parallel.tensor_parallel_size = parallel.decode_context_parallel_size = self.dcp
        parallel.pipeline_parallel_size, parallel.cp_kv_cache_interleave_size = len(partition), self.interleave
        stages = [dict(itertools.islice(layers, count)) for count in partition]
        by_worker = [stage for stage in stages for _ in range(self.dcp)]
        config.cache_config.num_gpu_blocks_override = blocks
        groups = planning.get_global_kv_cache_groups(config, by_worker)
        with mock.patch.object(planning, "_fit_and_check_kv_cache_memory"):  # tests choose small caches
            return planning.plan_kv_cache(config, by_worker, [1 << 30] * len(by_worker), groups)

    def _config(self, folder, budget, settings):
        (folder / "config.json").write_text(json.dumps(CONFIG))
        transfer = KVTransferConfig(
            kv_connector="MeshConnector", kv_connector_module_path="kvmesh.engines.vllm", kv_role="kv_both",
            kv_connector_extra_config=settings,
        )  # fmt: skip
        drafts = {"method": "ngram", "num_speculative_tokens": DRAFTS, "prompt_lookup_max": 2, "prompt_lookup_min": 2}
        with mock.patch.object(CpuPlatform, "check_and_update_config"):  # it looks for what was compiled
            config = EngineArgs(
                model=str(folder), skip_tokenizer_init=True, enforce_eager=True, kv_transfer_config=transfer,
                max_model_len=1024, max_num_batched_tokens=budget, max_num_seqs=6, enable_chunked_prefill=True,
                speculative_config=drafts if self.ahead else None, async_scheduling=False, **self._flags,
            ).create_engine_config()  # fmt: skip
        config.scheduler_config.async_scheduling = self.asynchronous
        config.scheduler_config.disable_hybrid_kv_cache_manager = False
        config.num_hash_lookahead_tokens = self.ahead
        config.compilation_config.static_forward_context = dict.fromkeys(self.layers, _Layer())
        return config

    # --- the calls of vLLM's engine core for weight updates ----------------------------------------------------------
    def set_weight_version(self, weight_version):
        self.weight_version = weight_version

    def collective_rpc(self, method, weights):
        self.weights = weights
        for sequence in self.sequences.values():
            sequence.hashes = _hashes(sequence.tokens, weights)

    # --- what a user does --------------------------------------------------------------------------------------------
    def ask(self, prompt, answer_tokens=4, params=None):
        tokens = list(prompt)
        while len(tokens) < len(prompt) + answer_tokens + 3 * DRAFTS + 3:
            tokens.append(hash(tuple(tokens)) % 1000)
        parameters = SamplingParams(
            max_tokens=answer_tokens, ignore_eos=True, extra_args={"kv_transfer_params": params}
        )
        request = Request(f"r{next(self._numbers)}", list(prompt), parameters, None, block_hasher=self._hasher)
        self.sequences[request.request_id] = Sequence(request, tokens, _hashes(tokens, self.weights))
        self.scheduler.add_request(request)
        return request

    def answer(self, prompt, answer_tokens=4):
        """How many tokens were loaded for it."""
        before = self.loaded_tokens
        self.ask(prompt, answer_tokens)
        self.run()
        return self.loaded_tokens - before

    def run(self):
        until = time.monotonic() + 30
        while self.scheduler.has_requests() or self._output is not None:
            self.step()
            assert time.monotonic() < until, self._describe()

    def _describe(self):
        pool, requests = self.scheduler.kv_cache_manager.block_pool, self.scheduler.requests.values()
        left = [(one.status.name, one.num_computed_tokens, one.num_tokens) for one in requests]
        return f"the engine never gets idle: {left}, {pool.get_num_free_blocks()} of {pool.num_gpu_blocks} blocks free"

    def close(self):
        self.scheduler.connector.shutdown()
        for worker in self.workers:
            worker.shutdown()

    # --- the engine --------------------------------------------------------------------------------------------------
    def step(self):
        output = self._execute(self.scheduler.schedule()) if self.scheduler.has_requests() else None
        if self.asynchronous:
            output, self._output = self._output, output
        if output is not None:
            for outputs in self.scheduler.update_from_output(*output).values():
                self.responses |= {one.request_id: one.kv_transfer_params for one in outputs.outputs if one.finished}
            if self.ahead and not self.asynchronous:
                names = output[1].req_ids
                self.scheduler.update_draft_token_ids(DraftTokenIds(names, [[1] * DRAFTS for _ in names]))

    def _execute(self, plan):
        scheduled = plan.num_scheduled_tokens
        self._exports = getattr(plan, "mamba_prefill_checkpoints", None) or {}
        for source, target in plan.kv_cache_block_copies or ():
            for layer in itertools.chain(*self.cache.values()):
                layer[target] = layer[source]
        for worker in self.workers:
            worker.handle_preemptions(plan.kv_connector_metadata)
            worker.bind_connector_metadata(plan.kv_connector_metadata)
        self.loaded_tokens += sum(
            self.scheduler.requests[load.request_id].num_computed_tokens
            for load in plan.kv_connector_metadata.plan.loads
        )
        drafts = {name: len(plan.scheduled_spec_decode_tokens.get(name, ())) for name in scheduled}
        sampled = [self._forward(self.sequences[name], tokens, drafts[name]) for name, tokens in scheduled.items()]
        if not scheduled:
            time.sleep(0.0005)
        outputs = [
            ModelRunnerOutput(list(scheduled), sampled_token_ids=sampled, kv_connector_output=self._report(one, plan))
            for one in self.workers
        ]
        output = outputs[0] if len(outputs) == 1 else self._aggregator.aggregate(outputs)
        connector = output.kv_connector_output
        self.short_loads += bool(connector.failed_recving or connector.invalid_block_ids)
        return plan, output

    def _report(self, worker, plan):
        moved = worker.get_transfer_results(plan.finished_req_ids)
        connector = KVConnectorOutput(
            finished_sending=moved.finished_sending or None,
            finished_recving=moved.finished_recving or None,
            failed_recving=moved.failed_recving,
            invalid_block_ids=worker.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=worker.build_connector_worker_meta(),
        )
        worker.clear_connector_metadata()
        return connector

    def _forward(self, sequence, tokens, drafts):
        """Check what a step of a request reads, and write what it computes. Returns the tokens that it samples."""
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
                    cache[row[row > 0]] = 0xEE  # nothing of it is reused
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
        """The step begins at `start`, writes `good` and, up to `end`, what a later step overwrites."""
        layer, caches = self.layers[name], self.cache[name]
        ratio, first, extra = layer.spec.tokens_per_state, 0, 0
        ranks = self.dcp if layer.spec.dcp_sharded else 1
        size = caches[0].shape[2] * ratio * ranks  # the planner may have enlarged the blocks
        if layer.manager_cls is managers.SlidingWindowManager:
            first = max(0, start - layer.manager_cls.sliding_window_reach(layer.manager_config))
            extra = layer.manager_config.params.extra_retained_tokens
        elif layer.manager_cls is managers.ChunkedLocalAttentionManager:
            first = start - start % layer.manager_config.params.attention_chunk_size
        read, written = (np.arange(*ends) for ends in ((first, good.start), (good.start, end)))
        read, written = (tokens[(tokens + 1) % ratio == 0] for tokens in (read, written))
        read = read[(read >= first + extra) | (row[read // size] > 0)]  # vLLM's own hits may lack the extra tokens
        assert row[written // size].all()

        def cells(tokens, rank):
            """The tokens of a rank, and where it has them (vLLM 0.36, ``v1/worker/gpu/block_table.py:404``)."""
            tokens = tokens[tokens % size // ratio // self.interleave % ranks == rank % ranks]
            rounds, rest = np.divmod(tokens % size // ratio, self.interleave * ranks)
            return tokens, (row[tokens // size], slice(None), rounds * self.interleave + rest % self.interleave)

        for rank, cache in enumerate(caches):
            tokens, where = cells(read, rank)
            self._check(name, cache[where], hashes[tokens], tokens)
            tokens, where = cells(written, rank)
            cache[where] = self._content(name, np.where(tokens < good.stop, hashes[tokens], REJECTED))

    def _recur(self, name, row, sequence, start, tokens, drafts, *, is_new):
        """The state after each draft goes into a block of its own. One at a block's end is copied to that block."""
        size = self.layers[name].spec.block_size
        running, index = start + tokens - drafts, (start + tokens - 1) // size
        for rank, cache in enumerate(self.cache[name]):
            hashes = sequence.hashes + rank  # each rank has other heads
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
        """``[tokens, heads, bytes]``."""
        _, heads, _, size = self.cache[name][0].shape
        cells = np.arange(heads * size).reshape(heads, size) + 4096 * list(self.layers).index(name) + 1
        return (hashes[:, None, None] * (cells * 2654435761 % 65521 + 1) % 1_000_003).astype(np.uint8)

    def _check(self, name, found, hashes, tokens):
        if len(wrong := (found != self._content(name, hashes)).any((1, 2)).nonzero()[0]):
            raise WrongBytesError(f"{name}: token {tokens[wrong[0]]} of those up to {tokens[-1]} is wrong")


def _hashes(tokens, weights):
    """For each token a number that depends on it and on all before it."""
    return np.array(list(itertools.accumulate(tokens, lambda h, t: (h * 48271 + t + 1) % PRIME, initial=weights))[1:])


def _digest(value):
    return hashlib.sha256(repr(value).encode()).digest()

"""An engine made of vLLM's own scheduler and KV cache manager, and the connectors that vLLM's factory builds.

It uses none of vLLM's compiled code. Subclasses supply the KV cache and the model: see `random_cache` and
`checked_model`. Importing this module selects vLLM's CPU platform.
"""

import dataclasses
import hashlib
import json
import time
from unittest import mock

import vllm.platforms
from vllm.platforms.cpu import CpuPlatform

from tests.mesh.engines.vllm.worker_hooks import after_forward, before_forward

# Force the CPU platform; otherwise vLLM would choose the platform that its wheel was built for.
vllm.platforms._current_platform = CpuPlatform()

if True:  # these imports must come after vLLM's platform is set
    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.engine.arg_utils import EngineArgs
    from vllm.sampling_params import SamplingParams
    from vllm.v1.core import kv_cache_utils
    from vllm.v1.core.sched.async_scheduler import AsyncScheduler
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.outputs import DraftTokenIds, KVConnectorOutput, ModelRunnerOutput
    from vllm.v1.request import Request
    from vllm.v1.structured_output import StructuredOutputManager

CONFIG = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 32, "intermediate_size": 64,
    "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8, "vocab_size": 1000,
    "max_position_embeddings": 2048, "rms_norm_eps": 1e-5, "torch_dtype": "float32", "hidden_act": "silu",
}  # fmt: skip
"""The config.json of a tiny Llama."""


class _Layer:
    __module__ = "vllm"
    isa = "vec"

    def get_attn_backend(self):
        return _Layer

    @staticmethod
    def get_name():
        return "CPU_ATTN"


def mesh_connector(**settings):
    """The ``--kv-transfer-config`` for kvmesh's connector with these settings."""
    return {
        "kv_connector": "MeshConnector",
        "kv_connector_module_path": "kvmesh.engines.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": settings,
    }


def engine_config(folder, transfer, layer_names, *, max_model_len, **arguments):
    """Write a tiny Llama's config.json into `folder`, and return its `VllmConfig`. `arguments` go to `EngineArgs`."""
    positions = max(CONFIG["max_position_embeddings"], max_model_len)
    (folder / "config.json").write_text(json.dumps(CONFIG | {"max_position_embeddings": positions}))

    # Disable `check_and_update_config`, which looks for vLLM's compiled extensions.
    with mock.patch.object(CpuPlatform, "check_and_update_config"):
        config = EngineArgs(
            model=str(folder), skip_tokenizer_init=True, enforce_eager=True, max_model_len=max_model_len,
            kv_transfer_config=KVTransferConfig(**transfer), **arguments,
        ).create_engine_config()  # fmt: skip
    config.compilation_config.static_forward_context = dict.fromkeys(layer_names, _Layer())
    return config


class RealSchedulerVllm:
    """A test engine made of vLLM's real scheduler and one KV connector per worker. Subclasses supply the forward pass
    in `_run_model`."""

    def __init__(self, config, cache_config, worker_caches, *, asynchronous=False, ahead=0, drafts=0):
        """`worker_caches`: each worker's `VllmConfig`, `KVCacheConfig` and tensors by layer. `ahead`: a draft model's
        lookahead, in tokens. `drafts`: the draft tokens per step."""
        self.config = config
        self.asynchronous = asynchronous
        self._drafts = drafts

        self.workers = []
        for worker_config, worker_cache_config, tensors in worker_caches:
            worker = KVConnectorFactory.create_connector(worker_config, KVConnectorRole.WORKER, worker_cache_config)
            worker.register_kv_caches(tensors)
            self.workers.append(worker)
        self._aggregator = KVOutputAggregator(len(self.workers))

        block, hash_block = kv_cache_utils.resolve_kv_cache_block_sizes(cache_config, config)
        self.scheduler = (AsyncScheduler if asynchronous else Scheduler)(
            config, cache_config, StructuredOutputManager(config), block, hash_block_size=hash_block
        )
        self.scheduler.num_lookahead_tokens = drafts
        if (handshake := self.workers[0].get_handshake_metadata()) is not None:
            self.scheduler.connector.set_xfer_handshake_metadata_pp_aware({(0, 0): handshake})

        kv_cache_utils.init_none_hash(_digest)
        lookahead = [ahead] if ahead else []  # vLLM 0.32's block hasher takes no lookahead argument
        self._hasher = kv_cache_utils.get_request_block_hasher(hash_block, _digest, *lookahead)

        self.requests = {}
        self.responses = {}
        """The ``kv_transfer_params`` of each finished request's response, by request id."""
        self.short_loads = 0
        """The number of engine steps in which the connector reported a failed or partial KV load."""
        self._output = None

    def add(self, name, prompt, answer_tokens, params=None, **fields):
        """Submit a request. `params`: its ``kv_transfer_params``. `fields`: further ones of `Request`."""
        sampling = SamplingParams(max_tokens=answer_tokens, ignore_eos=True, extra_args={"kv_transfer_params": params})
        request = Request(name, list(prompt), sampling, None, block_hasher=self._hasher, **fields)
        self.requests[name] = request
        self.scheduler.add_request(request)
        return request

    def step(self):
        """Run one engine step. An `asynchronous` engine processes each output one step late."""
        output = self._execute(self.scheduler.schedule()) if self.scheduler.has_requests() else None
        if self.asynchronous:
            output, self._output = self._output, output
        if output is not None:
            self._process(*output)

    def run(self):
        """Step until the engine is idle."""
        deadline = time.monotonic() + 30
        while self.scheduler.has_requests() or self._output is not None:
            self.step()
            assert time.monotonic() < deadline, self._describe()

    def close(self):
        self.scheduler.connector.shutdown()
        for worker in self.workers:
            worker.shutdown()

    def _prepare_cache(self, plan):
        """Lets subclasses change the KV cache, for example copy blocks, before the step's first
        worker-side connector hook."""

    def _run_model(self, plan):
        """Run the forward pass. Returns the sampled tokens of each scheduled request."""
        raise NotImplementedError

    def _execute(self, plan):
        self._prepare_cache(plan)
        for worker in self.workers:
            before_forward(worker, plan.kv_connector_metadata)

        sampled = self._run_model(plan)
        if not plan.num_scheduled_tokens:
            time.sleep(0.0005)

        outputs = [_worker_output(worker, plan, sampled) for worker in self.workers]
        return plan, outputs[0] if len(outputs) == 1 else self._aggregator.aggregate(outputs)

    def _process(self, plan, output):
        transfers = output.kv_connector_output
        self.short_loads += bool(transfers.failed_recving or transfers.invalid_block_ids)

        for batch in self.scheduler.update_from_output(plan, output).values():
            for response in batch.outputs:
                if response.finished:
                    self.responses[response.request_id] = response.kv_transfer_params

        if self._drafts and not self.asynchronous:
            drafts = [[1] * self._drafts for _ in output.req_ids]
            self.scheduler.update_draft_token_ids(DraftTokenIds(output.req_ids, drafts))

    def _describe(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        requests = self.scheduler.requests.values()
        left = [(request.status.name, request.num_computed_tokens, request.num_tokens) for request in requests]
        return f"the engine never gets idle: {left}, {pool.get_num_free_blocks()} of {pool.num_gpu_blocks} blocks free"


def _worker_output(worker, plan, sampled):
    names = list(plan.num_scheduled_tokens)
    fields = {
        "req_ids": names,
        "req_id_to_index": {name: index for index, name in enumerate(names)},
        "sampled_token_ids": sampled,
        "kv_connector_output": KVConnectorOutput(**after_forward(worker, plan.finished_req_ids)),
    }
    known = {field.name for field in dataclasses.fields(ModelRunnerOutput)}  # the fields differ between releases
    return ModelRunnerOutput(**{name: value for name, value in fields.items() if name in known})


def _digest(value):
    return hashlib.sha256(repr(value).encode()).digest()

"""Engines without a model: an HTTP server and a small scheduler around the real connector of vLLM or SGLang."""

import asyncio
import contextlib
import functools
import itertools
import sys
import time
import zlib
from types import SimpleNamespace as Fields
from typing import NamedTuple
from unittest import mock

import torch
from aiohttp import web

from kvmesh.protocol.prompt_tags import SGLANG_0_HEADER, VLLM_HEADER
from tests.mesh.engines.sglang import scheduler as sglang_scheduler
from tests.mesh.engines.sglang import support as sglang
from tests.mesh.engines.sglang.weights import Rank
from tests.mesh.engines.vllm.configs import Layer, attention, cache_config_of, config_of
from tests.mesh.engines.vllm.engine_core import EngineCore
from tests.mesh.engines.vllm.interface import CONNECTOR, BlockPool, kv_cache_manager
from tests.mesh.engines.vllm.worker_hooks import after_forward, before_forward
from tests.support.engine import StubEngine

BLOCK = 128
_numbers = itertools.count()


@contextlib.contextmanager
def engine_environment(directory):
    """What the connectors read of their process. The model is in `directory`, and vLLM's stubs must be installed."""

    def server_args():
        return sglang.server_args(directory / "model", served_model_name=Sglang.model)

    with (
        mock.patch.object(sys.modules["sglang.srt.runtime_context"], "get_server_args", server_args),
        mock.patch.object(sys.modules["vllm"], "__version__", "0.36.0"),
        mock.patch("kvmesh.engines.sglang.arguments._PAGE_TOKENS_GOOD", sglang.PAGE),
        mock.patch.dict("os.environ", XDG_STATE_HOME=str(directory)),
    ):
        yield


class Engine(StubEngine):
    """It serves ``/v1/completions``, one request at a time. A prompt has a token for each byte.

    `serve` returns how many tokens it has loaded.
    """

    model = ""

    def __init__(self, fleet, node, port=None):
        super().__init__(node)
        self._server.port = port or self._server.port
        self.fleet = fleet
        self.port = self._server.port
        self.url = f"http://127.0.0.1:{self.port}"
        self.adapters = {}
        """The path of each LoRA adapter; None for one whose requests fail."""
        self.settings = {"socket": fleet.own_socket(node), "engine_url": self.url, "deadline_s": 10}

    def listen(self):
        self.fleet.run(self.__aenter__())

    def end(self, *, is_crash=False):
        self.fleet.run(self.stop())
        self._shut_down(is_crash)

    async def _handle(self, request):
        self.asked.clear()
        if request.path == "/v1/models":
            adapters = [{"id": name, "parent": self.model} for name in self.adapters]
            return web.json_response({"data": [{"id": self.model}, *adapters]})

        if request.path == "/v1/completions":
            body = await request.json()
            self.breaks = self.adapters.get(body["model"], "") is None
            if not self.breaks:
                await asyncio.to_thread(self.serve, body, request.headers)
        return await super()._handle(request)


class _Adapter(NamedTuple):
    lora_name: str
    lora_path: str
    lora_int_id: int


class Vllm(Engine, EngineCore):
    """It is the engine core too, which the connector finds on the call stack (``vllm/v1/engine/core.py``)."""

    model = "llama"
    scheduler = None
    cache_tokens = 1_400_000
    step_s = 0.01
    prefill_tokens_per_s = 14_000

    def connect(self, *, tp=2, tokens_max=4096, refuses=False, **settings):
        EngineCore.__init__(self)
        self.is_paused = False
        blocks = tokens_max // BLOCK + 2
        spec = attention(block_size=BLOCK, head_size=2, num_kv_heads=1, max_tp_shards=tp)
        cache_config = cache_config_of(spec, num_blocks=self.cache_tokens // BLOCK, prefix_cache_retention_interval=0)
        connector = sys.modules[CONNECTOR]
        roles = connector.base.KVConnectorRole

        def config(rank):
            made = config_of(self.fleet.model, model_config__served_model_name=[self.model])
            vars(made.parallel_config).update(rank=rank, tensor_parallel_size=tp, world_size=tp)
            made.cache_config.enable_prefix_caching = not refuses
            made.compilation_config = Fields(static_forward_context={"0": Layer()})
            made.kv_transfer_config = Fields(
                kv_connector="MeshConnector", is_kv_consumer=True, is_kv_producer=True,
                kv_connector_extra_config={"revision": "1"} | self.settings | settings,
            )  # fmt: skip
            return made

        self._block_ids = (list(range(1, blocks)),)
        pool = BlockPool(blocks)
        pool.get_num_free_blocks = lambda: cache_config.num_blocks - 1
        pool.num_gpu_blocks = cache_config.num_blocks
        pool.cached_block_hash_to_block = {}
        self.connector = connector.MeshConnector(config(0), roles.SCHEDULER, cache_config)
        self.connector._kv_cache_manager = kv_cache_manager(pool, lambda _: self._block_ids)

        used = cache_config_of(spec, num_blocks=blocks, prefix_cache_retention_interval=0)
        self.workers = [connector.MeshConnector(config(rank), roles.WORKER, used) for rank in range(tp)]
        self.kv_caches = [torch.zeros(blocks, 1, BLOCK, 4) for _ in self.workers]
        for worker, kv_cache in zip(self.workers, self.kv_caches, strict=True):
            worker.register_kv_caches({"0": kv_cache})
        self._step()

    def is_sleeping(self):
        return self.is_paused

    def pause(self, is_paused):
        self.is_paused = is_paused

    def update_weights(self, version):
        self.collective_rpc("update_weights", 1 + zlib.crc32(version.encode()) % 1000)
        self.set_weight_version(version)

    def open_request(self, body=None, headers=None):
        """Take a request, and do not run it."""
        body = body or {"model": self.model, "prompt": "open"}
        tokens = list(body["prompt"].encode())
        path = self.adapters.get(body["model"])
        request = Fields(
            request_id=f"request-{next(_numbers)}", all_token_ids=tokens, num_tokens=len(tokens), num_output_tokens=0,
            num_prompt_tokens=len(tokens), num_computed_tokens=0, num_in_flight_tokens=0, num_preemptions=0,
            resumable=False, prompt_embeds=None, mm_features=None, sampling_params=None,
            cache_salt=body.get("cache_salt"), lora_request=path and _Adapter(body["model"], str(path), hash(path)),
            _block_hasher=None,
            session_id=(headers or {}).get(VLLM_HEADER), kv_transfer_params={"kvmesh": body.get("hint")},
        )  # fmt: skip
        self.connector.on_new_request(request)
        return request

    def end_request(self, request):
        self.connector.request_finished_all_groups(request, self._block_ids)
        self._step(finished={request.request_id})
        while self.connector.has_pending_push_work():
            self._step()

    def serve(self, body, headers=None):
        request = self.open_request(body, headers)
        loaded_tokens = self.load(request)
        self.prefill(request)
        self.end_request(request)
        return loaded_tokens

    def load(self, request, cached_tokens=0):
        while (offered := self.connector.get_num_new_matched_tokens(request, cached_tokens)[0]) is None:
            self._step()

        if offered:
            self.connector.update_state_after_alloc(request, Fields(get_block_ids=lambda: self._block_ids), offered)
            while not self._step():
                pass
        request.num_computed_tokens = cached_tokens + offered
        return offered

    def prefill(self, request):
        """Compute the rest of the prompt. The next step saves it."""
        self._step(prefilled=request)

    def _step(self, prefilled=None, finished=frozenset()):
        """Returns whether a load has ended on all workers."""
        scheduled = {prefilled.request_id: prefilled.num_tokens - prefilled.num_computed_tokens} if prefilled else {}
        plan = self.connector.build_connector_meta(Fields(num_scheduled_tokens=scheduled))
        for worker in self.workers:
            before_forward(worker, plan)

        time.sleep(self.step_s + sum(scheduled.values()) / self.prefill_tokens_per_s)
        if prefilled:
            prefilled.num_computed_tokens = prefilled.num_tokens  # the connector times the step by this

        outputs = [after_forward(worker, finished) for worker in self.workers]
        self._loaded = [*getattr(self, "_loaded", ()), *filter(None, (out["finished_recving"] for out in outputs))]
        loaded = self._loaded[0] if len(self._loaded) == len(self.workers) else None
        if loaded:
            self._loaded = []

        reports = [output["kv_connector_worker_meta"] for output in outputs if output["kv_connector_worker_meta"]]
        report = functools.reduce(lambda some, other: some.aggregate(other), reports) if reports else None
        self.connector.update_connector_output(Fields(kv_connector_worker_meta=report, finished_recving=loaded))
        self.connector.get_kv_connector_stats()
        return bool(loaded)

    def _shut_down(self, is_crash):
        """As ``run_engine_core``, which shuts down in a ``finally`` block."""
        try:
            raise RuntimeError if is_crash else SystemExit
        except (RuntimeError, SystemExit):
            for connector in (*self.workers, self.connector):
                connector.shutdown()


class Sglang(Engine):
    """Its pages have four tokens, so a sixteenth of a prompt has as many as at ``--page-size 64``."""

    model = "qwen"

    def connect(self, *, refuses=False, pool=None, **settings):
        from kvmesh.engines.sglang import MeshStorage

        config = sglang.storage_config(
            {"revision": "1", "model": "qwen"} | self.settings | settings, dcp_size=1 + refuses
        )
        self.storage = MeshStorage(config)
        self.rank = Rank()
        self.storage._spaces._watch = self.rank.watch  # in a real process, all backends have the same
        self.storage.register_mem_pool_host(pool or sglang.host_pool("page_first"))
        self.scheduler = sglang_scheduler.Scheduler(self.storage)
        self.scheduler.hooks.activate()

    def listen(self):
        self.scheduler.step()
        super().listen()
        self.serve({"prompt": "hi"})  # its warm-up

    def pause(self, is_paused):
        self.scheduler.pause_state.paused = is_paused

    def update_weights(self, _version):
        self.rank.update()

    def open_request(self, body=None, headers=None):
        body = body or {"prompt": "open"}
        request = sglang_scheduler.Request(list(body["prompt"].encode()), body.get("cache_salt", ""), body.get("hint"))
        request.routing_key = (headers or {}).get(SGLANG_0_HEADER)
        self.scheduler.start(request)
        return request

    def end_request(self, request):
        self.scheduler.finish(request)

    def serve(self, body, headers=None):
        request = self.open_request(body, headers)
        self.scheduler.save(request)
        self.end_request(request)
        return request.cached_tokens_storage

    def _shut_down(self, is_crash):
        if not is_crash:
            self.scheduler.hooks.leave()
        self.storage.close()

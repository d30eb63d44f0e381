"""The encoder cache connector that vLLM instantiates: one object in the scheduler and one in each worker.

It shares multimodal encoder outputs (images, audio, video). The decisions are made in `outputs`. No hook raises or
blocks. Outputs are loaded into the scheduler's process, and go to the workers with the plan of their step.

Written for the interface of vLLM 0.32 (``vllm/distributed/ec_transfer/ec_connector/base.py``).
"""

from __future__ import annotations

import functools
import logging
import threading
from collections import Counter, deque
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch
import vllm
from vllm.distributed.ec_transfer.ec_connector import base, metrics

from kvmesh.base.errors import KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.engines.hints import Hint
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.notices import split_remedy
from kvmesh.engines.releases import warn_if_untested
from kvmesh.engines.settings import COMMON, check_settings
from kvmesh.engines.vllm import client_inputs, identity, internals
from kvmesh.engines.vllm.encoder.outputs import (
    LOOKUP_REPEATS_MAX,
    OUTPUT_DEADLINE_S,
    EncoderOutputs,
    OutputLookups,
    medium_of,
)
from kvmesh.engines.vllm.guard import safe
from kvmesh.engines.vllm.purging.engine_purges import POLL_S, EnginePurges
from kvmesh.engines.vllm.purging.save_check import SaveCheck
from kvmesh.engines.vllm.purging.usage import Usage, named_space
from kvmesh.engines.vllm.scheduler.health import notices_of
from kvmesh.engines.vllm.scheduler.request_tracker import hint_of
from kvmesh.engines.vllm.scheduler.startup import purge_scope, revision_of
from kvmesh.engines.vllm.stats import Counts, PromCounts
from kvmesh.engines.vllm.weight_watch import WeightWatch
from kvmesh.engines.weights import RevisionReader
from kvmesh.keys.namespace import Namespace

SAVES_MAX: Final = 64
"""The maximum number of pending saves. While it is reached, new encoder outputs are not saved."""
_EXTRA_CONFIG: Final = "ec_connector_extra_config"

log = logging.getLogger("vllm.kvmesh")

_COUNTERS = {
    "encoder_loaded": "Multimodal inputs (images, audio, video) whose encoder output was loaded from the mesh",
    "encoder_encoded": "Multimodal inputs that this engine encoded itself",
    "encoder_saved": "Multimodal encoder outputs saved to this node's agent",
    "encoder_dropped": "Multimodal encoder outputs not saved: the agent was full, unavailable or too slow",
}


class EncoderStats(Counts, metrics.ECConnectorStats):  # type: ignore[misc]
    """The metric counters of `MeshEncoderConnector`, for vLLM's log."""

    counters = _COUNTERS


class EncoderPromMetrics(PromCounts, metrics.ECConnectorPromMetrics):  # type: ignore[misc]
    """The metric counters of `MeshEncoderConnector`, for Prometheus."""

    counters = _COUNTERS


class OutputSave(NamedTuple):
    """An output that a worker saves after it has encoded it."""

    name: str
    """The digest of the encoder's input."""
    salt: str
    label: str
    usage: Usage
    purge_position: tuple[int, int]
    """See `SaveCheck`."""


@dataclass
class EncoderPlan(base.ECConnectorMetadata):  # type: ignore[misc]
    """The outputs that the workers load and save in one step."""

    revision: str | None = None
    """The model's revision. None while the weights are still being fingerprinted; nothing is saved until then."""
    loads: dict[str, torch.Tensor] = field(default_factory=dict)
    saves: dict[str, OutputSave] = field(default_factory=dict)
    """The outputs to save after this step encodes them, by vLLM's identifier."""


@dataclass
class EncoderReport(base.ECConnectorWorkerMetadata):  # type: ignore[misc]
    """Carries the workers' metric counters to the scheduler: vLLM's V1 model runner does not collect worker stats."""

    counts: Counter[str]

    def aggregate(self, other: EncoderReport) -> EncoderReport:
        """Add the counts of another worker."""
        return EncoderReport(self.counts + other.counts)


class MeshEncoderConnector(base.ECConnectorBase):  # type: ignore[misc]
    """Shares encoder outputs through the local agent of kvmesh.

    Settings, all optional, in ``ec_connector_extra_config``: `socket`, `model`, `revision`, `tenant` and `deadline_s`,
    as for `MeshConnector`."""

    def __init__(self, vllm_config: Any, role: Any) -> None:
        """Called by vLLM. Raises `ValueError` for a wrong setting."""
        super().__init__(vllm_config, role)
        client_inputs.check_plugin(vllm_config)
        self._config = vllm_config
        extra = vllm_config.ec_transfer_config.ec_connector_extra_config
        settings = check_settings(extra, COMMON, _EXTRA_CONFIG)
        deadline_s = settings.get("deadline_s", OUTPUT_DEADLINE_S)

        self._link = AgentLink(connect_to(settings.get("socket")), log=log)
        self._model = settings.get("model") or identity.model_name(vllm_config)
        self._tenant = settings.get("tenant", "")
        self._outputs = EncoderOutputs(
            self._link,
            model=self._model,
            tenant=self._tenant,
            dtype=vllm_config.model_config.dtype,
            deadline_s=deadline_s,
            width=_expected_width(vllm_config),
        )

        self.counts: Counter[str] = Counter()
        """How many outputs were loaded, encoded, saved and dropped. Only vLLM's thread changes it."""
        self._plan = EncoderPlan()
        self._lookups: OutputLookups | None = None
        self._savers: ThreadPoolExecutor | None = None
        self._saves: deque[Future[bool]] = deque()

        self._known_revision: str | None = None
        """That of the latest plan or save."""
        self._scope = purge_scope(vllm_config, settings, self._unsalted_space)
        self._save_check = SaveCheck()
        self._purge_count = 0
        self._closed = threading.Event()

        if role is base.ECConnectorRole.WORKER:
            self._savers = ThreadPoolExecutor(1, "kvmesh-encoder")
        else:
            self._start_lookups(settings, deadline_s)

    def _start_lookups(self, settings: Mapping[str, Any], deadline_s: float) -> None:
        """Start the scheduler side, unless this engine's outputs cannot be shared."""
        config = self._config
        engine = internals.calling_engine()
        self._notices = notices_of(engine)
        warn_if_untested("vLLM", vllm.__version__, self._notices)
        reason = _unsupported_reason(config)
        if reason:
            reason, remedy = split_remedy(reason)
            self._notices.warn(f"kvmesh does not share this engine's multimodal encoder outputs: {reason}", remedy)
            return

        self._follow_purges()
        self._watch = WeightWatch(engine, config)
        self._checksum = self._watch.checksum()
        read_revision = revision_of(config, settings, engine)
        self._revision = RevisionReader(
            read=lambda: f"{read_revision()} vllm {vllm.__version__.split('+')[0]}",
            unnamed=str,
            notices=self._notices,
            config=_EXTRA_CONFIG,
        )
        repeats_max = LOOKUP_REPEATS_MAX if self.is_consumer else 0
        self._lookups = OutputLookups(self._load, deadline_s=deadline_s, repeats_max=repeats_max)

    def _follow_purges(self) -> None:
        """Follow them with the KV connector, which reports the engine's progress. Without one, poll in a thread."""
        purges = EnginePurges.of_kv_connector()
        if purges is not None:
            purges.scopes.append(self._scope)
            self._purges = purges
        else:
            self._purges = EnginePurges(self._link, self._scope)
            supervised_thread("kvmesh-purges", self._poll_purges).start()

    def _poll_purges(self) -> None:
        while not self._closed.wait(POLL_S):
            self._purges.poll()

    def _unsalted_space(self, _adapter_name: str) -> Namespace:
        return named_space(self._model, self._known_revision or "", self._tenant)

    def _load(self, name: str, rows: int, salt: str, decides: bool) -> torch.Tensor | None:
        revision = self._revision.value
        if revision is None or not self.is_consumer:
            return None
        return self._outputs.load(revision, name, rows, salt, decides)

    def _check_weights(self) -> None:
        """Stop sharing if the weights have changed: see `weight_watch`. Call this when the engine is awake."""
        if self._lookups is None or not self._watch.is_in_doubt:
            return

        self._watch.is_in_doubt = False
        before, self._checksum = self._checksum, self._watch.checksum()
        if before is None or self._checksum is None or not before.matches(self._checksum):
            reason = "multimodal encoder outputs are no longer shared, since the weights may have changed"
            self._notices.warn(reason, "restart the engine")
            self._lookups.close()
            self._lookups = None

    # --- the scheduler side ----------------------------------------------------------------------------------------
    @safe(lambda: True)
    def ensure_cache_available(self, request: Any, num_computed_tokens: int) -> bool:
        """Whether the request's lookups are done, so it can be scheduled. If not, vLLM skips it and retries soon."""
        self._check_weights()
        if self._lookups is None:
            return True

        self._purges.add_request(request)
        if self._purge_count != self._purges.count:
            self._purge_count = self._purges.count
            self._lookups.forget_all()  # they may have loaded purged outputs
        if self._purges.state_of(request).is_closed:
            return True

        media = map(medium_of, request.mm_features)
        return self._lookups.are_known(media, num_computed_tokens, request.cache_salt or "")

    @safe(lambda: False)
    def has_cache_item(self, identifier: str) -> bool:
        """Whether this output was loaded from the mesh, so that vLLM can skip the encoder for it."""
        self._check_weights()
        return self._lookups is not None and self._lookups.promise(identifier)

    @safe(lambda: None)
    def update_state_after_alloc(self, request: Any, index: int) -> None:
        """vLLM has allocated encoder cache for an input: plan the load or the save of its output."""
        if self._lookups is None:
            return

        medium = medium_of(request.mm_features[index])
        name = self._lookups.name_of(medium)
        output = self._lookups.take(medium.identifier)
        position = self._purges.position  # read first: a purge closes the fences before it moves on
        state = self._purges.state_of(request)
        if output is not None:
            self._plan.loads[medium.identifier] = output
        elif name is not None and not state.is_closed:
            hint = hint_of(request) or Hint()
            self._plan.saves[medium.identifier] = OutputSave(
                name, request.cache_salt or "", hint.label, state.usage, position
            )
        elif self.is_producer and medium.is_shared:
            self.counts["encoder_dropped"] += 1
        self.counts["encoder_encoded" if output is None else "encoder_loaded"] += 1

    def build_connector_meta(self, scheduler_output: Any) -> EncoderPlan:
        """This step's plan for the workers. Deliberately not wrapped in `safe`: an empty fallback plan would omit
        outputs that `has_cache_item` has already reported as hits."""
        plan, self._plan = self._plan, EncoderPlan()
        if plan.saves:
            self._check_weights()
        if self._lookups is not None:
            self._lookups.end_step(scheduler_output.free_encoder_mm_hashes)
            plan.revision = self._known_revision = self._revision.value
        return plan

    @safe(lambda: None)
    def update_connector_output(self, connector_output: Any) -> None:
        """Add the workers' counts to the scheduler's."""
        report = connector_output.ec_connector_worker_meta
        if isinstance(report, EncoderReport):
            self.counts += report.counts

    @safe(lambda: (False, None))
    def request_finished(self, request: Any) -> tuple[bool, dict[str, Any] | None]:
        """Drop the request's lookups: it may have been aborted before it used their outputs."""
        if self._lookups is not None:
            self._lookups.forget(str(feature.identifier) for feature in request.mm_features)
        return False, None

    # --- both sides ------------------------------------------------------------------------------------------------
    @safe(lambda: None)
    def reset(self) -> None:
        """vLLM has emptied its encoder cache, since the weights may have changed. Called from vLLM 0.35 on."""
        if self._lookups is None:
            return

        self._plan = EncoderPlan()
        self._lookups.reset()
        self._watch.doubt()

    @safe(lambda: None)
    def get_ec_connector_stats(self) -> EncoderStats | None:
        """The counts since the last call."""
        self._count_finished_saves()
        counts, self.counts = self.counts, Counter()
        return EncoderStats(data=dict(counts)) if counts else None

    @classmethod
    def build_ec_connector_stats(cls, data: dict[str, Any] | None = None) -> EncoderStats:
        """Wrap counter values in the stats object that vLLM logs."""
        return EncoderStats(data=data or {})

    @classmethod
    def build_prom_metrics(
        cls, vllm_config: Any, metric_types: Any, labelnames: list[str], per_engine_labelvalues: Any
    ) -> EncoderPromMetrics:
        """Create the counters for vLLM's ``/metrics``."""
        return EncoderPromMetrics(vllm_config, metric_types, labelnames, per_engine_labelvalues)

    # --- the worker side -------------------------------------------------------------------------------------------
    def start_load_caches(self, encoder_cache: dict[str, torch.Tensor], **kwargs: Any) -> None:
        """Put the loaded outputs into vLLM's encoder cache. Called before the encoder runs."""
        if isinstance(self._connector_metadata, EncoderPlan):
            device = self._config.device_config.device
            for identifier, output in self._connector_metadata.loads.items():
                encoder_cache[identifier] = output.to(device, non_blocking=True)

    @safe(lambda: None)
    def save_caches(self, encoder_cache: dict[str, torch.Tensor], mm_hash: str, **kwargs: Any) -> None:
        """Start to save an output, if the plan says so. Called for each output that was encoded."""
        plan = self._connector_metadata
        parallel = self._config.parallel_config
        if not isinstance(plan, EncoderPlan) or plan.revision is None or mm_hash not in plan.saves:
            return
        if self._savers is None or not self.is_producer or parallel.rank % parallel.tensor_parallel_size:
            return  # the other tensor-parallel ranks have the same output

        self._count_finished_saves()
        if len(self._saves) >= SAVES_MAX:
            self.counts["encoder_dropped"] += 1
            return

        output = encoder_cache[mm_hash].detach()
        written = torch.cuda.current_stream(output.device).record_event() if output.is_cuda else None
        self._saves.append(self._savers.submit(self._save, plan.revision, plan.saves[mm_hash], output, written))

    @safe(lambda: None)
    def build_connector_worker_meta(self) -> EncoderReport | None:
        """Report this worker's counters since the last step. A save is counted in the first step after it finishes."""
        self._count_finished_saves()
        counts, self.counts = self.counts, Counter()
        return EncoderReport(counts) if counts else None

    def _count_finished_saves(self) -> None:
        while self._saves and self._saves[0].done():
            save = self._saves.popleft()
            if not save.cancelled() and save.result():
                self.counts["encoder_saved"] += 1
            else:
                self.counts["encoder_dropped"] += 1

    def _save(self, revision: str, save: OutputSave, output: torch.Tensor, written: Any) -> bool:
        self._known_revision = revision
        check = functools.partial(
            self._save_check.raise_if_purged, scope=self._scope, usage=save.usage, position=save.purge_position
        )
        try:
            if written is not None:
                torch.cuda.set_device(output.device)  # a new thread defaults to GPU 0, and would allocate memory there
                written.synchronize()
            return self._outputs.save(revision, save.name, output.cpu(), save.salt, save.label, check)
        except KVMeshError as error:
            log.debug("a multimodal encoder output was not saved: %s", error)
        except Exception:
            log.exception("internal error in kvmesh: a multimodal encoder output was not saved")
        return False

    @safe(lambda: None)
    def shutdown(self) -> None:
        """Stop all threads, and disconnect from the agent."""
        self._closed.set()
        if self._lookups is not None:
            self._lookups.close()
        if self._savers is not None:
            self._savers.shutdown(wait=False, cancel_futures=True)
        self._link.close()


def _expected_width(config: Any) -> int:
    """The expected width of an encoder output: the input embedding size, plus that size again for each DeepStack layer
    (Qwen3-VL)."""
    vision = getattr(config.model_config.hf_config, "vision_config", None)
    layers = getattr(vision, "deepstack_visual_indexes", None) or ()
    return max(int(config.model_config.get_inputs_embeds_size()), 1) * (1 + len(layers))


def _unsupported_reason(config: Any) -> str | None:
    """Why outputs cannot be shared; None if they can."""
    media = config.model_config.multimodal_config
    if media is None:
        return "its model has no multimodal encoder"
    if getattr(config, "lora_config", None) is not None:
        return "LoRA adapters may change the encoder, and vLLM identifies them by name only"
    if not media.mm_processor_cache_gb and not config.cache_config.enable_prefix_caching:
        return "vLLM does not hash multimodal inputs: enable prefix caching, or set --mm-processor-cache-gb above 0"
    if media.mm_processor_cache_type == "shm":
        return "its scheduler does not see multimodal inputs: start vLLM with --mm-processor-cache-type lru"
    return None

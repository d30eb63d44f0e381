"""The metrics at ``/metrics`` for Prometheus: the counters of the stats query, and the number of nodes in each state.

One table has all names, their labels, and the paths of their values in the document. Each label has few values, so a
scrape is small even in a large mesh. A metric that a process does not have is left out: a controller, for example,
has no store. A router has further ones, some with a label for each engine. No I/O.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from prometheus_client import exposition
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvmesh.base.units import GIB
from kvmesh.base.version import __version__
from kvmesh.discovery.membership import MemberState
from kvmesh.protocol.responses.agent_stats import Durations, EvictedTokens, TenantRow
from kvmesh.protocol.responses.problems import CAUSES, Problem
from kvmesh.protocol.responses.stats import RouterStats, StatsResponse, TransportStats
from kvmesh.protocol.responses.usage import NO_TENANT, OTHERS, UNKNOWN_TENANT

type Document = Mapping[str, Any]


class MetricSpec(NamedTuple):
    """One metric. If the name ends in ``_total``, it is a counter, else a gauge."""

    name: str
    help: str
    path: str
    """The dotted path of the value in the stats JSON. For a metric with a label, the path of an object of values."""
    label: str = ""
    keys: str = ""
    """The space-separated keys to export from the object at `path`; each becomes a label value. Empty: all keys."""


METRICS: Final = (
    MetricSpec("build_info", "Always 1; the label has the version of kvmesh", "build", "version"),
    MetricSpec("nodes", "Cluster members known to this node, by state", "members", "state"),
    MetricSpec("problems", "Nodes of the cluster that have a problem, by its cause", "problems", "cause"),
    MetricSpec("alerting_problems", "The same, without advice, starts and rollouts", "alerting_problems", "cause"),
    MetricSpec("join_refused", "1 if the cluster at --join refuses this node, as with a wrong key", "join_refused"),
    MetricSpec("task_errors_total", "Internal errors of background tasks; the log has each", "task_errors"),
    MetricSpec("limits_reached_total", "Times that a limit cut or refused work", "limits_reached", "limit"),
    MetricSpec("start_time_seconds", "Start time of this process, in seconds since the Unix epoch", "started_s"),
    MetricSpec("prompt_tokens_total", "Prompt tokens of requests, by source", "gets.prompt_tokens", "source"),
    MetricSpec("gets_total", "Get requests from this node's engines", "gets.gets"),
    MetricSpec("found_chunks_total", "Cache hits in chunks, by source", "gets", "source", "local fetched"),
    MetricSpec("missed_chunks_total", "Cache misses in chunks, by reason", "gets.missed_chunks", "reason"),
    MetricSpec("saved_prefill_seconds_total", "Prefill time saved by cache hits", "gets.saved_prefill_s"),
    MetricSpec("memory_bytes", "Capacity of the host memory cache", "store.capacity_bytes"),
    MetricSpec("memory_used_bytes", "Host memory used by chunks", "store.used_bytes"),
    MetricSpec("memory_quarantined_bytes", "Host memory quarantined after a fault", "store.quarantined_bytes"),
    MetricSpec("chunks", "Chunks in the host memory cache", "store.chunks"),
    MetricSpec("chunks_in_use", "Chunks that cannot be evicted, by cause", "store", "cause", "leased pinned reserved"),
    MetricSpec("store_chunks_total", "Chunk events of the host memory cache", "store", "event",
           "admitted evicted removed refused corrupt spilled unspilled"),
    MetricSpec("disks", "Disks of the disk cache, by state", "disk.states", "state"),
    MetricSpec("disk_bytes", "Capacity of the disk cache", "disk.size_bytes"),
    MetricSpec("disk_used_bytes", "Disk space used by chunks", "disk.chunk_bytes"),
    MetricSpec("disk_unwritten_chunks", "Chunks not yet written to disk", "disk.unwritten_chunks"),
    MetricSpec("disk_chunks_total", "Chunk writes, reads and failures of the disk cache", "disk", "event",
           "written read corrupt errors lost"),
    MetricSpec("leases_expired_total", "Leases that expired without renewal", "leases.expired"),
    MetricSpec("clients", "Open connections from engines and CLI commands", "clients"),
    MetricSpec("refused_clients_total", "Connections of engines that were refused", "refused_clients", "reason"),
    MetricSpec("gpu_fallback_engines", "Engines that fell back to pageable GPU copies", "gpu.fallback_engines"),
    MetricSpec("gpu_registered_ratio", "Lowest share of the memory that an engine has pinned", "gpu.registered_ratio"),
    MetricSpec("received_bytes_total", "Chunk bytes received from peers, without probes", "sharing.received_bytes"),
    MetricSpec("backend_received_bytes_total", "Bytes received with probes, by backend", "received_bytes", "backend"),
    MetricSpec("rdma_state", "Always 1; the label says whether RDMA is ready, or why not", "rdma_state", "state"),
    MetricSpec("sent_bytes_total", "Chunk bytes sent to peers, without probes", "sharing.sent_bytes"),
    MetricSpec("reads_total", "Reads from peers", "fetch.reads"),
    MetricSpec("transfer_errors_total", "Errors in chunk transfers between peers", "transport", "reason",
           "not_held corrupt malformed refused peers_lost expired fallbacks"),
    MetricSpec("refused_connections_total", "Connections to the mesh port that were refused", "transport", "reason",
           "no_key wrong_key reader_refused other_bulk late_handshakes"),
    MetricSpec("map_chunks", "Peers' chunks in this node's cluster index", "discovery.map_entries"),
    MetricSpec("map_refused_chunks_total", "Chunks dropped by a full cluster index", "discovery.map_entries_refused"),
    MetricSpec("discovery_errors_total", "Errors in syncing the cluster index with peers", "discovery",
           "reason", "calls_failed protocol_errors unexpected_errors"),
    MetricSpec("gossip_tcp_fallbacks_total", "Probes that a peer answered over TCP but not UDP",
               "discovery.gossip.protocol.probes_saved_by_stream"),
    MetricSpec("gossip_health", "Local health score of gossip; 0 is healthy", "discovery.gossip.health"),
)  # fmt: skip
FETCH_DURATION: Final = "kvmesh_fetch_duration_seconds"
EVICTION_DISTANCE: Final = "kvmesh_eviction_distance_bytes"
EVICTION_BOUNDS_BYTES: Final = tuple(GIB << power for power in range(17))
NAMES: Final = (*(f"kvmesh_{metric.name}" for metric in METRICS), FETCH_DURATION, EVICTION_DISTANCE)
MODEL_TOKENS: Final = "kvmesh_model_prompt_tokens_total"
CACHE_NODE_METRICS: Final = (
    MetricSpec("cache_node_info", "Always 1; only cache nodes have it", "cache_node.info"),
    MetricSpec("cache_node_chunks_total", "Chunks taken from nodes that were about to evict them", "cache_node.taken"),
)
ROUTER_METRICS: Final = (
    MetricSpec("router_engines", "Engines that the router knows, by state", "states", "state"),
    MetricSpec("router_state_changes_total", "Times that an engine has entered a state", "state_changes", "state"),
    MetricSpec("router_unavailable_models", "Known models without a live engine", "unavailable_models"),
    MetricSpec("router_expected_wait_seconds", "Wait of a new request at the best engine", "expected_wait_s", "model"),
    MetricSpec("router_checked_ttft_seconds_total", "Expected and observed TTFT of streams", "checked_ttft_s", "kind"),
    MetricSpec("router_decisions_total", "Routing decisions for inference requests", "decisions", "reason"),
    MetricSpec("router_fallbacks_total", "Requests routed by load alone, by cause", "fallbacks", "reason"),
    MetricSpec("router_checks_total", "Served prompts, by how well the router knew their keys", "checks", "outcome"),
    MetricSpec("router_prompts_total", "Prompts routed by history, or after a tokenizer", "prompts_read_by", "by"),
    MetricSpec("router_retries_total", "Requests sent to another engine after a failure", "retries"),
    MetricSpec("router_body_bytes", "Request bodies in memory", "body_bytes"),
)


class _Families(Collector):
    """The metrics in the form that prometheus-client encodes."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def exposition_text(
    stats: StatsResponse, states: Mapping[MemberState, int], accept: str, problems: Collection[Problem] = ()
) -> tuple[bytes, str]:
    """Render the response body of a Prometheus scrape, and its content type.

    `states`: the number of nodes in each state.
    `accept`: the ``Accept`` header of the request.
    """
    values = {**stats, **_derived(stats), "problems": _nodes_by_cause(problems)}
    values["alerting_problems"] = _nodes_by_cause(problem for problem in problems if problem["alerts"])
    values["members"] = {state: states.get(state, 0) for state in MemberState}

    families = [_family(metric, values) for metric in METRICS + CACHE_NODE_METRICS]
    if "fetch" in stats:
        text = "Duration of fetches from peers and disks"
        families.append(_histogram(FETCH_DURATION, text, stats["fetch"]["duration"]))
    families += _tenant_families(stats.get("tenants", ()))
    if "gets" in stats:
        families.append(_model_tokens_family(stats["gets"]["prompt_tokens_by_model"]))
        families.append(_eviction_family(stats["gets"]["evicted"]))
    if "router" in stats:
        families += _router_families(stats["router"])

    encode, content_type = exposition.choose_encoder(accept)
    return encode(_Families([family for family in families if family.samples])), content_type


def process_text(epoch: int, accept: str) -> tuple[bytes, str]:
    """As `exposition_text`, with only the version and the start time."""
    values = _process_values(epoch)
    encode, content_type = exposition.choose_encoder(accept)
    return encode(_Families([_family(metric, values) for metric in METRICS if metric.path in values])), content_type


def _process_values(epoch: int) -> dict[str, Any]:
    return {"build": {__version__: 1}, "started_s": epoch / 1000}


def _derived(stats: StatsResponse) -> Document:
    """The values of `METRICS` that the statistics have in another form."""
    derived = _process_values(stats["epoch"])
    derived["join_refused"] = int("discovery" in stats and bool(stats["discovery"]["join_refusal"]))
    if "transport" in stats:
        derived["received_bytes"] = _received_by_backend(stats["transport"])
    if "rdma" in stats:
        derived["rdma_state"] = {stats["rdma"]["state"]: 1}
    if "cache_node" in stats:
        derived["cache_node"] = {**stats["cache_node"], "info": 1}
    return derived


def _nodes_by_cause(problems: Iterable[Problem]) -> dict[str, int]:
    """Each cause has a sample, so that a healthy cluster differs from a missing metric."""
    affected = {(problem["cause"], node) for problem in problems for node in problem["nodes"]}
    return dict.fromkeys(CAUSES, 0) | Counter(cause for cause, _ in affected)


def _received_by_backend(counters: TransportStats) -> dict[str, int]:
    one_sided = {"shm": counters["bytes_read_shm"], "nixl": counters["bytes_read_nixl"]}
    return {**one_sided, "zmq": counters["bytes_read"] - sum(one_sided.values())}


def _model_tokens_family(tokens_by_model: Mapping[str, Mapping[str, int]]) -> Metric:
    family = CounterMetricFamily(MODEL_TOKENS, "Prompt tokens by model and source", labels=["model", "source"])
    for model, tokens in tokens_by_model.items():
        for source, count in tokens.items():
            family.add_metric([model, source], count)
    return family


def _eviction_family(evicted: EvictedTokens) -> Metric:
    """Each token is one observation. Those whose distance is unknown are only in the last bucket."""
    by_distance = {int(bound): tokens for bound, tokens in evicted["by_distance"].items()}
    buckets: list[tuple[str, float]] = [
        (str(float(limit)), sum(tokens for bound, tokens in by_distance.items() if bound <= limit))
        for limit in EVICTION_BOUNDS_BYTES
    ]
    buckets.append(("+Inf", evicted["tokens"]))

    text = "Prompt tokens lost to eviction, by how much more cache in the cluster would have kept them"
    sum_bytes = sum(bound * tokens for bound, tokens in by_distance.items())
    return HistogramMetricFamily(EVICTION_DISTANCE, text, buckets, sum_bytes)


def _tenant_families(tenants: Iterable[TenantRow]) -> list[Metric]:
    """The metrics by tenant, from the rows of `Tenants.labelled`."""
    used = GaugeMetricFamily("kvmesh_tenant_used_bytes", "Cache used by a tenant", labels=["tenant", "tier"])
    quota = GaugeMetricFamily("kvmesh_tenant_quota_ratio", "A tenant's share of each tier", labels=["tenant"])
    evicted = CounterMetricFamily("kvmesh_tenant_evicted_chunks_total", "Evictions from memory", labels=["tenant"])
    tokens = CounterMetricFamily("kvmesh_tenant_prompt_tokens_total", "Prompt tokens", labels=["tenant", "source"])

    for tenant in tenants:
        name = tenant["name"] if tenant["name"] not in ("", NO_TENANT, UNKNOWN_TENANT, OTHERS) else tenant["tag"]
        used.add_metric([name, "memory"], tenant["held_bytes"])
        used.add_metric([name, "disk"], tenant["disk_bytes"])
        evicted.add_metric([name], tenant["evicted_chunks"])
        if tenant["quota"] is not None:
            quota.add_metric([name], tenant["quota"])
        for source, count in tenant["prompt_tokens"].items():
            tokens.add_metric([name, source], count)
    return [used, quota, evicted, tokens]


def _router_families(router: RouterStats) -> Iterator[Metric]:
    """A router's metrics, from the document of `kvmesh.router.statistics`."""
    states = Counter(up=0, suspect=0, asleep=0, leaving=0, down=0)
    states.update(engine["state"] for engine in router["engines"])
    for metric in ROUTER_METRICS:
        yield _family(metric, {**router, "states": states})

    yield from _engine_families(router)
    yield _histogram("kvmesh_router_ttft_seconds", "Time to the first bytes of streams", router["ttft"])
    yield _histogram("kvmesh_router_duration_seconds", "Duration of inference requests", router["duration"])
    yield from _router_model_families(router)


def _engine_families(router: RouterStats) -> list[Metric]:
    """A router's metrics by engine."""
    labels = ["node", "engine"]
    requests = CounterMetricFamily(
        "kvmesh_router_requests_total",
        "Requests that have ended; no engine: the router answered",
        labels=[*labels, "status"],
    )
    up = GaugeMetricFamily("kvmesh_router_engine_up", "1 if the engine is in the state up", labels=labels)
    failures = CounterMetricFamily(
        "kvmesh_router_engine_failures_total", "Failures, also inside streams and before retries", labels=labels
    )
    running = GaugeMetricFamily("kvmesh_router_open_requests", "Requests that the engine works on", labels=labels)

    for engine in router["engines"]:
        names = [engine["node"], engine["name"]]
        for status, count in engine["statuses"].items():
            requests.add_metric([*names, status], count)
        up.add_metric(names, engine["state"] == "up")
        running.add_metric(names, engine["open_requests"])
        failures.add_metric(names, engine["failures"])

    for status, count in router["statuses"].items():
        requests.add_metric(["", "", status], count)
    return [requests, up, running, failures]


def _router_model_families(router: RouterStats) -> Iterator[Metric]:
    """A router's metrics by model."""
    by_model = CounterMetricFamily(
        "kvmesh_router_model_requests_total", "Inference requests that have ended", labels=["model", "status"]
    )
    ttft = HistogramMetricFamily("kvmesh_router_model_ttft_seconds", "TTFT of streams by model", labels=["model"])
    for model, counts in router["models"].items():
        for status, count in counts["statuses"].items():
            by_model.add_metric([model, status], count)
        ttft.add_metric([model], _buckets(counts["ttft"]), counts["ttft"]["sum_s"])
    yield from (by_model, ttft)

    labels = ["model", "cause"]
    breaks = CounterMetricFamily("kvmesh_router_breaks_total", "Requests of prefix breaks", labels=labels)
    lost = CounterMetricFamily("kvmesh_router_break_lost_tokens_total", "Lost tokens of prefix breaks", labels=labels)
    for row in router["breaks"] or ():
        breaks.add_metric([row["model"], row["cause"]], row["requests"])
        lost.add_metric([row["model"], row["cause"]], row["lost_tokens"])
    yield from (breaks, lost)


def _histogram(name: str, text: str, histogram: Durations) -> Metric:
    return HistogramMetricFamily(name, text, _buckets(histogram), histogram["sum_s"])


def _buckets(histogram: Durations) -> list[tuple[str, float]]:
    return list(zip([*map(str, histogram["bounds_s"]), "+Inf"], itertools.accumulate(histogram["counts"]), strict=True))


def _values(metric: MetricSpec, stats: Document) -> Mapping[str, float]:
    """The samples of a metric, by the value of its label. That value is "" for a metric without a label."""
    group: Any = stats
    for step in metric.path.split("."):
        group = group.get(step)
        if group is None:
            return {}
    if not metric.label:
        return {"": group}

    values = {}
    for key in metric.keys.split() or group:
        field = key if key in group else f"{key}_chunks"
        values[key] = group[field]
    return values


def _family(metric: MetricSpec, stats: Document) -> Metric:
    kind = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
    labels = [metric.label] if metric.label else []
    family = kind(f"kvmesh_{metric.name}", metric.help, labels=labels)

    for label_value, number in sorted(_values(metric, stats).items()):
        label_values = [label_value] if metric.label else []
        family.add_metric(label_values, number)
    return family

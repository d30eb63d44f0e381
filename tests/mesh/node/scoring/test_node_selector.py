"""The node selector: the cost of a prompt on each node, and the choice."""

from collections import Counter
from math import inf
from pathlib import Path
from random import Random

import msgspec
import pytest

from kvmesh.discovery.journal.index import Run
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.scoring.account import EngineAccount, SentRequest
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.prompt_router import Option, PromptRouter
from kvmesh.node.scoring.score import Candidate
from kvmesh.protocol.responses.agent_stats import OWN_DISK

KEYS = [bytes([n]) * 32 for n in range(10)]
PROMPT = ChunkedPrompt(KEYS, 1000, 100, 1_000_000)  # 10 chunks of 100 tokens, 1 MB each
FAST = 1e10


def node(name: str, queue: float = 0, rate: float = 1000.0, **paths: float) -> Candidate:
    return Candidate(name, queue, rate, paths)


def run(name: str, chunks: int, tier: str = "ram") -> Run:
    return Run(name, chunks, tier, chunks * PROMPT.chunk_bytes)


def chosen(choice: NodeSelector, candidates: list[Candidate], runs: list[Run], prompt: ChunkedPrompt = PROMPT) -> str:
    return choice.choose(choice.costs(prompt, candidates, runs)).node


def test_cost_has_queue_fetch_and_prefill_time() -> None:
    a, b = NodeSelector(Random(1)).costs(PROMPT, [node("a", 500, a=FAST), node("b", b=FAST, a=1e8)], [run("a", 8)])
    assert (a.queue_s, a.fetch_s, a.prefill_s, a.total_s) == pytest.approx((0.5, 0.0, 0.2, 0.7))
    assert (b.queue_s, b.fetch_s, b.prefill_s) == pytest.approx((0.0, DEFAULT.rtt_s + 8e6 / 1e8, 0.2))
    assert (a.held_chunks, a.fetch_chunks, b.held_chunks, b.fetch_chunks) == (8, 0, 0, 8)


@pytest.mark.parametrize(
    ("tier", "paths", "rate", "is_measured"),
    [
        ("ram", {"a": FAST}, FAST, True),
        ("disk", {"a": FAST}, DEFAULT.disk_bytes_per_s, True),
        ("ram", {}, DEFAULT.link_bytes_per_s, False),
    ],
)
def test_fetch_cost_uses_measured_bandwidth_or_a_default(
    tier: str, paths: dict[str, float], rate: float, is_measured: bool
) -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("b", **paths)], [run("a", 10, tier)])
    assert cost.fetch_s == pytest.approx(DEFAULT.rtt_s + 10e6 / rate)
    assert cost.is_path_measured == is_measured


def test_disk_read_cost_uses_the_holders_measured_disk_bandwidth() -> None:
    disk = {OWN_DISK: 1e8}
    runs = [run("a", 10, "disk"), run("b", 10, "disk")]
    a, b, c = NodeSelector(Random(1)).costs(PROMPT, [node("a", b=1e7, **disk), node("b"), node("c", a=FAST)], runs)
    assert (a.fetch_s, b.fetch_s) == pytest.approx((0.1, 10e6 / DEFAULT.disk_bytes_per_s))
    assert c.fetch_s == pytest.approx(DEFAULT.rtt_s + 0.1), "a holder sends no faster than it reads"
    assert (a.held_chunks, a.fetch_chunks) == (10, 0)


def test_cost_skips_disk_read_if_computing_is_faster() -> None:
    runs = [run("a", 10, "disk")]
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a", **{OWN_DISK: 1e6})], runs)
    assert (cost.fetch_s, cost.held_chunks, cost.prefill_s) == (0.0, 0, 1.0)
    in_gpu = [run("a", 10, "gpu")]
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a", **{OWN_DISK: 1e6})], runs, in_gpu=in_gpu)
    assert (cost.fetch_s, cost.held_chunks) == (0.0, 10), "its engine has it, too"


@pytest.mark.parametrize(("disk_rate", "held"), [(1e6, 9), (1e8, 10)])
def test_one_chunk_on_disk_does_not_make_in_memory_chunks_cost_a_disk_read(disk_rate: float, held: int) -> None:
    cluster, journal = ClusterMap(random=Random(1)), Journal("a", 1)
    cluster.attach(journal)
    for key in KEYS:
        journal.admit(key, bytes(16), 1, "disk" if key == KEYS[-1] else "ram")
    both = [node("a", **{OWN_DISK: disk_rate}), node("b", a=FAST)]
    holder, peer = NodeSelector(Random(1)).costs(PROMPT, both, cluster.runs(KEYS))
    disk_s = (held - 9) * 1e6 / disk_rate
    assert (holder.held_chunks, holder.fetch_s) == (held, pytest.approx(disk_s))
    assert (peer.fetch_chunks, peer.fetch_s) == (held, pytest.approx(DEFAULT.rtt_s + 9e6 / FAST + disk_s))


@pytest.mark.parametrize("disk_rate", [1e6, 1e8, 1e11])
@pytest.mark.parametrize("in_memory", [0, 4])
@pytest.mark.parametrize("paths", [{}, {"peer": FAST}])
def test_node_with_a_disk_copy_never_costs_more_than_a_node_without_one(
    disk_rate: float, in_memory: int, paths: dict[str, float]
) -> None:
    both = [Candidate(name, 0, 1000.0, {OWN_DISK: disk_rate, **paths}) for name in ("copy", "none")]
    runs = [run("peer", 10), Run("copy", 10, "disk", 0, in_memory)]
    copy, none = NodeSelector(Random(1)).costs(PROMPT, both, runs)
    assert copy.total_s <= none.total_s
    assert copy.score.total_s <= none.score.total_s


def test_a_shorter_prefix_in_memory_is_fetched_though_a_slow_disk_has_more() -> None:
    runs = [run("a", 6), run("slow", 10, "disk")]
    (cost,) = NodeSelector(Random(1), RoutingParameters(disk_bytes_per_s=1e6)).costs(
        PROMPT, [node("b", a=FAST, slow=FAST)], runs
    )
    assert (cost.fetch_chunks, cost.fetch_s) == (6, pytest.approx(DEFAULT.rtt_s + 6e6 / FAST))


def test_cost_skips_fetch_if_computing_is_faster() -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("b", a=5e6)], [run("a", 10)])
    assert (cost.fetch_s, cost.fetch_chunks, cost.prefill_s) == (0.0, 0, 1.0)


def test_full_cache_hit_still_prefills_one_token() -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a")], [run("a", 10)])
    assert cost.prefill_s == 0.001


def test_holder_gets_the_prompt_until_fetching_elsewhere_is_faster() -> None:
    choice, others = NodeSelector(Random(1)), [node(name, a=1e9) for name in "bcd"]
    assert chosen(choice, [node("a"), *others], [run("a", 10)]) == "a"
    assert chosen(choice, [node("a", 10), *others], [run("a", 10)]) == "a"
    assert chosen(choice, [node("a", 100), *others], [run("a", 10)]) in "bcd"


def test_mostly_cached_prompt_stays_on_its_holder_even_if_fetching_is_cheap() -> None:
    choice, slow = NodeSelector(Random(1)), [node("a", rate=1.0, b=FAST), node("b", rate=1.0, a=FAST)]
    assert {chosen(choice, slow, [run("a", 9)]) for _ in range(30)} == {"a"}
    assert {chosen(choice, slow, [run("a", 2)]) for _ in range(30)} == {"a", "b"}


def test_cold_start_is_spread_randomly_over_engines() -> None:
    choice = NodeSelector(Random(1))
    names = "abcdefgh"
    found = Counter(chosen(choice, [node(name) for name in names], []) for _ in range(800))
    assert set(found) == set(names)
    assert max(found.values()) < 200


class Engines:
    """Engines that get prompts at one moment, before the cluster index shows any of them."""

    def __init__(self, seed=1, parameters=DEFAULT, **rates):
        self._routes = PromptRouter(ClusterMap(random=Random(1)), parameters, Random(seed))
        self._loads = {name: NodeLoad(0, rate) for name, rate in rates.items()}
        self.accounts = {name: EngineAccount() for name in rates}

    def weigh(self, prompt):
        options = [
            Option(EngineId(name, "", 0), self._loads[name], account, prompt) for name, account in self.accounts.items()
        ]
        return self._routes.weigh(options, 0.0)

    def send(self, prompt):
        best = self.weigh(prompt).best
        self.accounts[best.node].add(SentRequest(prompt, best.prefill_s, is_stream=True), 0.0)
        return best.node


def test_dispatched_prompt_counts_as_cached_on_its_engine_unless_the_request_fails() -> None:
    engines = Engines(a=1000.0, b=1000.0)
    account = engines.accounts[engines.send(PROMPT)]
    assert sorted(cost.held_chunks for cost in engines.weigh(PROMPT).costs) == [0, 10]
    branch = PROMPT._replace(keys=[*KEYS[:3], b"x" * 32])
    assert sorted(cost.held_chunks for cost in engines.weigh(branch).costs) == [0, 3]

    account.end(next(iter(account.open)), 0.0)
    assert [cost.held_chunks for cost in engines.weigh(PROMPT).costs] == [0, 0]


def test_burst_sharing_a_prefix_overflows_to_other_nodes_before_queues_grow_long() -> None:
    engines = Engines(**dict.fromkeys("abcd", 1000.0))
    got = Counter(engines.send(PROMPT._replace(tokens=1050)) for _ in range(100))

    assert len(got) > 1
    assert max(account.wait_s(0.0) for account in engines.accounts.values()) < 5  # a second prefill takes 1 s


def test_in_flight_requests_affect_the_score_but_not_the_ttft_estimate() -> None:
    both = [Candidate("a", 0, 1000.0, {}, open_requests=2), node("b")]
    busy, idle = NodeSelector(Random(1)).costs(PROMPT, both, [])
    assert busy.total_s == idle.total_s
    assert busy.score.total_s - idle.score.total_s == pytest.approx(2 * DEFAULT.decode_tokens / 1000)


@pytest.mark.parametrize("seed", range(5))
def test_queued_requests_stay_with_the_node_that_prefills_their_prefix(seed: int) -> None:
    """32 requests at once over two prefixes. A response takes as long as the prefill of 256 tokens."""

    def prefills(parameters):
        engines = Engines(seed, parameters, a=2400.0, b=2000.0, c=2400.0)
        order = Random(seed).sample(range(2), 32, counts=[16, 16])
        prompts = [ChunkedPrompt([bytes([prefix, at]) * 16 for at in range(4)], 1130, 256, 2**21) for prefix in order]
        return len({(prompt.keys[0], engines.send(prompt)) for prompt in prompts})

    assert prefills(DEFAULT) == 2
    assert prefills(RoutingParameters(burst_share=inf)) > 2


def test_session_affinity_is_stronger_under_memory_pressure():
    selector, both = NodeSelector(Random(1)), [node("a", 200), node("b", a=1e8)]  # wait 0.2 s, or fetch for 0.1 s

    def choice(is_memory_short):
        return selector.choose(selector.costs(PROMPT, both, [run("a", 10)], is_memory_short=is_memory_short)).node

    assert (choice(False), choice(True)) == ("b", "a")


def test_scores_match_the_example_in_the_routing_docs():
    manual = (Path(__file__).parents[4] / "docs/routing-concepts.md").read_text()
    prompt = ChunkedPrompt([bytes([at]) * 32 for at in range(200)], 51_200, 256, 80 << 20)
    a = Candidate("a", 24_000, 12_000.0, {}, open_requests=12, gpu_chunks=190)
    b = Candidate("b", 0, 12_000.0, {"a": 12.5e9}, open_requests=3, gpu_chunks=0)

    for cost in NodeSelector(Random(1)).costs(prompt, [a, b], [run("a", 190)]):
        figures = (cost.total_s, *msgspec.structs.astuple(cost.score))
        assert f"| {cost.node} | {' | '.join(f'{figure:.2f}' for figure in figures)} |" in manual

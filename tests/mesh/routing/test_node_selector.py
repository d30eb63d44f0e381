"""The node selector: the cost of a prompt on each node, and the choice."""

from collections import Counter
from random import Random

import pytest

from kvmesh.discovery import ClusterMap, Journal, Run
from kvmesh.disk import OWN_DISK
from kvmesh.routing.node_selector import (
    BYTES_PER_S_ASSUMED,
    DECODE_TOKENS,
    DISK_BYTES_PER_S,
    RTT_S,
    Candidate,
    NodeSelector,
)
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.route import MAP_DELAY_S

KEYS = [bytes([n]) * 32 for n in range(10)]
PROMPT = ChunkedPrompt(KEYS, 1000, 100, 1_000_000)  # 10 chunks of 100 tokens, 1 MB each
FAST = 1e10


def node(name: str, queue: float = 0, rate: float = 1000.0, **paths: float) -> Candidate:
    return Candidate(name, queue, rate, paths)


def run(name: str, chunks: int, tier: str = "ram") -> Run:
    return Run(name, chunks, tier, chunks * PROMPT.chunk_bytes)


def chosen(choice: NodeSelector, candidates: list[Candidate], runs: list[Run], prompt: ChunkedPrompt = PROMPT) -> str:
    return choice.choose(choice.costs(prompt, candidates, runs, 0.0)).node


def test_the_parts_of_a_cost() -> None:
    a, b = NodeSelector(Random(1)).costs(PROMPT, [node("a", 500, a=FAST), node("b", b=FAST, a=1e8)], [run("a", 8)], 0.0)
    assert (a.queue_s, a.fetch_s, a.prefill_s, a.total_s) == pytest.approx((0.5, 0.0, 0.2, 0.7))
    assert (b.queue_s, b.fetch_s, b.prefill_s) == pytest.approx((0.0, RTT_S + 8e6 / 1e8, 0.2))
    assert (a.held_chunks, a.fetch_chunks, b.held_chunks, b.fetch_chunks) == (8, 0, 0, 8)


@pytest.mark.parametrize(
    ("tier", "paths", "rate", "is_measured"),
    [
        ("ram", {"a": FAST}, FAST, True),
        ("disk", {"a": FAST}, DISK_BYTES_PER_S, True),
        ("ram", {}, BYTES_PER_S_ASSUMED, False),
    ],
)
def test_fetch_cost_uses_expected_rate(tier: str, paths: dict[str, float], rate: float, is_measured: bool) -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("b", **paths)], [run("a", 10, tier)], 0.0)
    assert cost.fetch_s == pytest.approx(RTT_S + 10e6 / rate)
    assert cost.is_path_measured == is_measured


def test_a_node_reads_its_own_disk_at_the_rate_that_it_has_measured() -> None:
    disk = {OWN_DISK: 1e8}
    runs = [run("a", 10, "disk"), run("b", 10, "disk")]
    a, b, c = NodeSelector(Random(1)).costs(PROMPT, [node("a", b=1e7, **disk), node("b"), node("c", a=FAST)], runs, 0.0)
    assert (a.fetch_s, b.fetch_s) == pytest.approx((0.1, 10e6 / DISK_BYTES_PER_S))
    assert c.fetch_s == pytest.approx(RTT_S + 0.1), "a holder sends no faster than it reads"
    assert (a.held_chunks, a.fetch_chunks) == (10, 0)


def test_cost_skips_disk_read_if_computing_is_faster() -> None:
    runs = [run("a", 10, "disk")]
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a", **{OWN_DISK: 1e6})], runs, 0.0)
    assert (cost.fetch_s, cost.held_chunks, cost.prefill_s) == (0.0, 0, 1.0)
    in_gpu = [run("a", 10, "gpu")]
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a", **{OWN_DISK: 1e6})], runs, 0.0, in_gpu=in_gpu)
    assert (cost.fetch_s, cost.held_chunks) == (0.0, 10), "its engine has it, too"


@pytest.mark.parametrize(("disk_rate", "held"), [(1e6, 9), (1e8, 10)])
def test_one_chunk_on_disk_does_not_hide_those_in_memory(disk_rate: float, held: int) -> None:
    cluster, journal = ClusterMap(random=Random(1)), Journal("a", 1)
    cluster.attach(journal)
    for key in KEYS:
        journal.admit(key, bytes(16), 1, "disk" if key == KEYS[-1] else "ram")
    both = [node("a", **{OWN_DISK: disk_rate}), node("b", a=FAST)]
    holder, peer = NodeSelector(Random(1)).costs(PROMPT, both, cluster.runs(KEYS), 0.0)
    disk_s = (held - 9) * 1e6 / disk_rate
    assert (holder.held_chunks, holder.fetch_s) == (held, pytest.approx(disk_s))
    assert (peer.fetch_chunks, peer.fetch_s) == (held, pytest.approx(RTT_S + 9e6 / FAST + disk_s))


@pytest.mark.parametrize("disk_rate", [1e6, 1e8, 1e11])
@pytest.mark.parametrize("in_memory", [0, 4])
@pytest.mark.parametrize("paths", [{}, {"peer": FAST}])
def test_a_copy_on_disk_is_no_worse_than_none(disk_rate: float, in_memory: int, paths: dict[str, float]) -> None:
    both = [Candidate(name, 0, 1000.0, {OWN_DISK: disk_rate, **paths}) for name in ("copy", "none")]
    runs = [run("peer", 10), Run("copy", 10, "disk", 0, in_memory)]
    copy, none = NodeSelector(Random(1)).costs(PROMPT, both, runs, 0.0)
    assert copy.total_s <= none.total_s
    assert copy.weight_s <= none.weight_s


def test_a_shorter_prefix_in_memory_is_fetched_though_a_slow_disk_has_more() -> None:
    runs = [run("a", 6), run("slow", 10, "disk")]
    (cost,) = NodeSelector(Random(1), 1e6).costs(PROMPT, [node("b", a=FAST, slow=FAST)], runs, 0.0)
    assert (cost.fetch_chunks, cost.fetch_s) == (6, pytest.approx(RTT_S + 6e6 / FAST))


def test_cost_skips_fetch_if_computing_is_faster() -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("b", a=5e6)], [run("a", 10)], 0.0)
    assert (cost.fetch_s, cost.fetch_chunks, cost.prefill_s) == (0.0, 0, 1.0)


def test_a_whole_hit_still_computes_a_token() -> None:
    (cost,) = NodeSelector(Random(1)).costs(PROMPT, [node("a")], [run("a", 10)], 0.0)
    assert cost.prefill_s == 0.001


def test_the_holder_gets_the_prompt_until_bringing_it_elsewhere_is_sooner() -> None:
    choice, others = NodeSelector(Random(1)), [node(name, a=1e9) for name in "bcd"]
    assert chosen(choice, [node("a"), *others], [run("a", 10)]) == "a"
    assert chosen(choice, [node("a", 10), *others], [run("a", 10)]) == "a"
    assert chosen(choice, [node("a", 100), *others], [run("a", 10)]) in "bcd"


def test_a_conversation_stays_though_fetching_it_would_cost_next_to_nothing() -> None:
    choice, slow = NodeSelector(Random(1)), [node("a", rate=1.0, b=FAST), node("b", rate=1.0, a=FAST)]
    assert {chosen(choice, slow, [run("a", 9)]) for _ in range(30)} == {"a"}
    assert {chosen(choice, slow, [run("a", 2)]) for _ in range(30)} == {"a", "b"}


def test_a_cold_start_is_spread_by_chance() -> None:
    choice = NodeSelector(Random(1))
    names = "abcdefgh"
    found = Counter(chosen(choice, [node(name) for name in names], []) for _ in range(800))
    assert set(found) == set(names)
    assert max(found.values()) < 200


def test_routed_prompt_counts_as_cached_for_limited_time() -> None:
    choice, both = NodeSelector(Random(1)), [node("a"), node("b")]
    first = choice.costs(PROMPT, both, [], 0.0)[1]
    choice.sent(KEYS, first, 0.0)
    assert [cost.held_chunks for cost in choice.costs(PROMPT, both, [], 1.9)] == [0, 10]
    assert [cost.held_chunks for cost in choice.costs(PROMPT, both, [], 2.1)] == [0, 0]
    other = PROMPT._replace(keys=[*KEYS[:3], b"x" * 32])
    assert [cost.held_chunks for cost in choice.costs(other, both, [], 1.0)] == [0, 3]


def test_a_burst_with_one_new_prefix_is_spread_before_its_node_is_full() -> None:
    choice, queue = NodeSelector(Random(1)), dict.fromkeys("abcd", 0.0)
    got: Counter[str] = Counter()
    for _ in range(100):
        costs = choice.costs(PROMPT, [node(name, tokens) for name, tokens in queue.items()], [], 0.0)
        cost = choice.choose(costs)
        choice.sent(KEYS, cost, 0.0)
        queue[cost.node] += cost.prefill_s * 1000 + 50  # each also has 50 tokens of its own
        got[cost.node] += 1
    assert len(got) > 1
    assert max(queue.values()) < 4 * 1000  # computing it again takes 1000


def test_open_requests_count_when_nodes_are_compared_but_not_in_ttft() -> None:
    both = [Candidate("a", 0, 1000.0, {}, open_requests=2), node("b")]
    busy, idle = NodeSelector(Random(1)).costs(PROMPT, both, [], 0.0)
    assert busy.total_s == idle.total_s
    assert busy.weight_s - idle.weight_s == pytest.approx(2 * DECODE_TOKENS / 1000)


@pytest.mark.parametrize("seed", range(5))
def test_queued_requests_stay_with_the_node_that_prefills_their_prefix(seed: int) -> None:
    """64 at once over 16 prefixes. Engines report each waiting prompt at its full length, and their rates differ."""
    random = Random(seed)
    choice, running, prefills = NodeSelector(random), Counter[str](), set()
    for number, prefix in enumerate(random.sample(range(16), 64, counts=[4] * 16)):
        prompt = ChunkedPrompt([bytes([prefix, index]) * 16 for index in range(4)], 1130, 256, 2**21)
        rates = {"a": 2400.0, "b": 2000.0}
        both = [Candidate(name, 1130 * running[name], rate, {}, running[name]) for name, rate in rates.items()]
        cost = choice.choose(choice.costs(prompt, both, [], number / 50))
        choice.sent(prompt.keys, cost, number / 50 + MAP_DELAY_S)
        running[cost.node] += 1
        prefills.add((prefix, cost.node))
    assert len(prefills) == 16
    assert min(running.values()) >= 20


def test_sessions_move_less_while_evicted_prompts_are_prefilled_again():
    selector = NodeSelector(Random(1))

    def choice_after(sessions):
        for number, session in enumerate(sessions):
            keys = [f"{session} {chunk}".encode() for chunk in range(10)]
            (cost,) = selector.costs(PROMPT._replace(keys=keys), [node("a")], [], 10.0 * number)
            selector.sent(keys, cost, 10.0 * number)
        return chosen(selector, [node("a", 200), node("b", a=1e8)], [run("a", 10)])  # wait 0.2 s, or fetch for 0.1 s

    assert choice_after(range(100)) == "b"
    assert choice_after([*range(100, 200)] * 3) == "a"
    assert choice_after(range(200, 700)) == "b"

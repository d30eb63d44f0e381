"""The tables that agents and routers index by request tag stay within their size limits with long conversations."""

from random import Random

from kvmesh.agent.usage import reported_prompts
from kvmesh.agent.usage.reported_prompts import ReportedPrompts
from kvmesh.node.scoring.history import PromptHistories
from kvmesh.node.scoring.turn_table import TurnTable
from kvmesh.protocol.messages import PromptReport
from kvmesh.protocol.queries.prompts import PromptKeysQuery
from kvmesh.transport.limits import KEY_BYTES

CHUNKS = 100_000 // 256
KEYS = Random(0).randbytes(CHUNKS * KEY_BYTES)


def tag(number):
    return number.to_bytes(12)


def report(number, previous=b"", shards=8, *, is_prefill=False):
    return PromptReport(
        0, tag(number), previous, 100_000, [(bytes([rank]) * 16, KEYS) for rank in range(shards)], is_prefill
    )


def test_busy_conversation_does_not_evict_idle_ones_from_the_turn_table():
    table = TurnTable(8000)
    for idle in range(60):
        table.put(tag(idle), idle, 100)
    for turn in range(1000, 2000):
        table.put(tag(turn), turn, 100, previous=tag(turn - 1))

    assert [table.get(tag(idle)) for idle in range(60)] == [*range(60)]
    assert (table.get(tag(1998)), table.get(tag(1900)), table.size_bytes <= 8000) == (1998, None, True)


def test_reported_prompts_table_is_bounded_and_lists_only_the_latest_turns():
    table = ReportedPrompts(epoch=1)
    for number in range(2000):
        table.add(report(number, tag(number - 1) if number % 2 else b""), "http://e", 0, now=0.0)

    listed = table.listed_since(table.seq - 6, now=3.0).prompts
    assert [(entry.tag, entry.age_s) for entry in listed] == [(tag(number), 3.0) for number in (1995, 1997, 1999)]
    assert 500 < table.stats()["prompts"] < 1000
    assert table.stats()["bytes"] <= reported_prompts.TABLE_BYTES_MAX


def test_a_router_gets_only_the_new_keys_of_the_first_shard():
    table = ReportedPrompts(epoch=1)
    table.add(report(1), "http://e", 0, now=0.0)

    def answer(*arguments, **options):
        found = table.keys(PromptKeysQuery(tag(1), *arguments, **options), now=0.0)
        return [(chain.start, len(chain.keys) // KEY_BYTES) for chain in found.chains]

    assert answer(CHUNKS - 4, KEYS[-5 * KEY_BYTES : -4 * KEY_BYTES]) == [(CHUNKS - 4, 4)]
    assert answer(CHUNKS - 4, bytes(KEY_BYTES)) == [(0, CHUNKS)], "its keys were wrong"
    assert answer(all_chains=True) == [(0, CHUNKS)] * 8


def test_prompt_is_attributed_to_the_decode_engine_whichever_engine_reports_first():
    for order in (1, -1):
        table = ReportedPrompts(epoch=1)
        for url in ("http://prefill", "http://decode")[::order]:
            table.add(report(1, is_prefill=url == "http://prefill"), url, 0, now=0.0)
        assert [entry.url for entry in table.listed_since(0, now=0.0).prompts] == ["http://decode"]


def test_a_router_keeps_the_keys_of_2000_conversations_through_many_turns():
    agent, router = ReportedPrompts(epoch=1), PromptHistories()
    for number in range(10_000):
        agent.add(report(number, tag(number - 2000) if number >= 2000 else b""), "http://e", 0, now=0.0)
        found = agent.keys(PromptKeysQuery(tag(number)), now=0.0)
        router.report("a", found.prompt, {chain.space_id: chain.keys for chain in found.chains}, now=0.0)

    assert all(router.get(tag(number)).chains == {bytes(16): KEYS} for number in range(8000, 10_000))
    assert router.stats()["bytes"] <= 64 << 20

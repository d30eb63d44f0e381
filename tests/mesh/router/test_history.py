"""Routing of a conversation's later turns: by the chunk keys that engines reported, or else by session affinity."""

import asyncio
import gc
import json
import logging
import re
import tracemalloc
from random import Random

import aiohttp
import pytest
from aiohttp import web

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.node.web.metrics import exposition_text
from kvmesh.prompts.body import CHAT, COMPLETIONS, MESSAGES, PATHS
from kvmesh.protocol.queries.prompts import PromptKeysQuery
from kvmesh.router import process
from kvmesh.router.engines import learner, self_check
from kvmesh.router.engines.engine import Attempt
from tests.mesh.cli.fakes import Cli
from tests.mesh.router.site import CHUNK, Site, plain_template
from tests.support import sessions
from tests.support.sessions import BY_PATH
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # agents, routers and hundreds of requests over HTTP

IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 4000}}


@pytest.fixture
def site(agents, monkeypatch):
    with Site(agents, monkeypatch) as site:
        yield site


@pytest.fixture
def cli(capsys, monkeypatch, agents):
    return lambda *words, node="a": Cli(capsys, monkeypatch)(*words, f"--agent={agents.directory}/{node}.sock")


def unguessable(tools, messages):
    return "Today is Tuesday. " + plain_template(tools, messages)


def without_old_thinking(tools, messages):
    last = max(index for index, message in enumerate(messages) if message["role"] == "user")
    thoughtless = [
        {name: value for name, value in message.items() if "reasoning" not in name} for message in messages[:last]
    ]
    return plain_template(tools, thoughtless + messages[last:])


def with_merged_system(tools, messages):
    return plain_template(tools, sorted(messages, key=lambda message: message["role"] != "system"))


def use_template(site, template):
    for engine in site.engines.values():
        engine.template = template


def assert_history_is_found(site, answers):
    [node] = {answer.node for answer in answers}
    cached = [served.cached_chunks for served in site.engines[node].served[-len(answers) :]]
    assert min(cached[1:]) > 10
    for answer, chunks in zip(answers[1:], cached[1:], strict=True):
        assert chunks - 4 <= answer.found_chunks <= chunks, answer  # a text's hashes leave out its last KiB


@pytest.mark.parametrize("template", [plain_template, unguessable])
@pytest.mark.parametrize("path", PATHS)
def test_later_turns_hit_the_cached_history_without_being_tokenized(site, path, template):
    use_template(site, template)
    router = site.router()
    answers = [router.send(path, body) for body in BY_PATH[path]()]

    assert_history_is_found(site, answers)
    assert site.tokenized() == 1
    assert [answer.reason.endswith("; estimated") for answer in answers] == [False, True, True, True, True]

    is_misled = template is unguessable and path != COMPLETIONS
    assert site.wait_checked(router, 5) == ({"confirmed": 4, "mispredicted": 1} if is_misled else {"confirmed": 5})


@pytest.mark.long
def test_text_that_more_than_doubles_is_tokenized_and_keeps_its_engine_in_a_tie(site):
    router = site.router()
    for seed in range(12):
        text = Random(seed).randbytes(1500).hex()
        first, second = ({"model": "m", "prompt": prompt} for prompt in (text[:1200], text))
        for engine in site.engines.values():
            engine._prefill(COMPLETIONS, first, None)
            site.settle(engine.name, COMPLETIONS, first)

        assert router.send(COMPLETIONS, first).node == router.send(COMPLETIONS, second).node
    assert site.tokenized() == 24


def busy_router(site, busy_nodes):
    router = site.router()
    site.agents.wait_for(lambda: len(router.proxy.engines.all()) == len(site.nodes))
    site.agents.do(lambda: [Attempt(engine, "m") for engine in router.proxy.engines.all() if engine.node in busy_nodes])
    return router


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
def test_short_chat_waits_for_no_busy_tokenizer_and_its_history_is_found(site, path):
    router = busy_router(site, "ab")
    texts = [Random(turn).randbytes(600).hex() for turn in range(7)]
    messages = [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(texts)]
    prompts = [{"messages": messages[:end]} if path == CHAT else {"prompt": "".join(texts[:end])} for end in (1, 3, 5)]
    answers = [router.send(path, {"model": "m", **prompt}) for prompt in prompts]

    assert site.tokenized() == 0
    assert min(answer.found_chunks for answer in answers[1:]) >= 4
    assert site.wait_checked(router, 3) == {"confirmed": 3}


@pytest.mark.parametrize(
    ("busy_nodes", "reports", "chars"), [("ab", True, 1200), ("abc", False, 1200), ("abc", True, 5000)]
)
def test_prompt_is_tokenized_if_it_is_long_or_an_engine_is_idle_or_reports_no_keys(site, busy_nodes, reports, chars):
    site.add_node("c", reports=reports)
    busy_router(site, busy_nodes).send(COMPLETIONS, {"model": "m", "prompt": "x" * chars})
    assert site.tokenized() == 1


def test_estimated_prompt_length_is_close_to_the_engines_token_count(site):
    router = site.router()
    *_, last = [router.send(CHAT, body) for body in sessions.chat(turns=8)]
    estimated_chunks = int(re.search(r"of (\d+) chunks", last.reason)[1])
    assert estimated_chunks == pytest.approx(site.engines[last.node].served[-1].tokens / CHUNK, rel=0.03)


def test_later_turns_hit_the_cached_history_when_it_contains_an_image(site):
    bodies = list(sessions.chat())
    for body in bodies:
        body["messages"].insert(1, {"role": "user", "content": [IMAGE]})
    router = site.router()
    assert_history_is_found(site, [router.send(CHAT, body) for body in bodies])


@pytest.mark.long
@pytest.mark.parametrize("path", [CHAT, *(pytest.param(path, marks=pytest.mark.long) for path in PATHS[1:])])
def test_cached_history_is_found_across_several_routers_and_a_new_router(site, path):
    use_template(site, unguessable)
    routers = [site.router(f"r{number}") for number in range(4)]
    *bodies, last = BY_PATH[path](turns=7)
    answers = [routers[turn % 4].send(path, body) for turn, body in enumerate(bodies)]

    restarted = site.router("new")
    site.settle(answers[-1].node, path, bodies[-1])
    answers.append(restarted.send(path, last))

    assert_history_is_found(site, answers)
    assert site.tokenized() == 1


def test_a_decision_queries_only_the_agent_that_has_the_previous_turn(agents, monkeypatch):
    asked, ask = [], process.RouterTasks.ask_agent

    async def noted(self, node, query, answer):
        asked.extend([node] * isinstance(query, PromptKeysQuery))
        return await ask(self, node, query, answer)

    monkeypatch.setattr(process.RouterTasks, "ask_agent", noted)
    with Site(agents, monkeypatch, "abcd") as site:
        routers = site.router("r0"), site.router("r1")
        nodes = {routers[turn % 2].send(CHAT, body).node for turn, body in enumerate(sessions.chat())}
    assert set(asked) == nodes
    assert len(nodes) == 1


@pytest.mark.long
@pytest.mark.parametrize("how", [pytest.param("old connectors", marks=pytest.mark.long), "no agents"])
def test_session_affinity_holds_when_engines_do_not_report_chunk_keys(agents, monkeypatch, how):
    with Site(agents, monkeypatch, "abc" * (how == "old connectors"), reports=False) as site:
        engines = [] if site.engines else [site.add_engine(name, None, reports=False) for name in "abc"]
        backends = tuple(f"{engine.name}={engine.url}" for engine in engines)
        routers = [site.router(f"r{number}", backends=backends) for number in range(4)]

        rng = Random(1)
        homes = [set() for _ in range(10)]
        for seed, nodes in enumerate(homes):
            visited = []
            for body in sessions.chat(seed):
                router = rng.choice(routers)
                tokenized = site.tokenized()
                nodes.add(router.send(CHAT, body, **{"X-Session-ID": "own"}).node)

                # With a namespace, tokens show the holder to a router that has not seen the conversation.
                may_tokenize = router not in visited if how == "old connectors" else not visited
                assert site.tokenized() - tokenized <= may_tokenize
                visited.append(router)

    assert [len(nodes) for nodes in homes] == [1] * 10
    assert len(set.union(*homes)) > 1
    assert {served.session_id for engine in site.engines.values() for served in engine.served} == {"own"}


def test_a_conversation_stays_on_its_engine_when_the_agent_dies(site):
    router = site.router()
    first, *rest = sessions.chat()
    home = router.send(CHAT, first).node
    site.stop_agent(home)
    wait_until(lambda: home not in router.proxy.engines.loads, 10, "the agent is missed")

    assert {router.send(CHAT, body).node for body in rest} == {home}
    assert site.tokenized() == 1


@pytest.mark.parametrize("tp", [1, 8])
def test_turn_routed_away_from_a_busy_engine_prefetches_all_tp_shards(agents, monkeypatch, tp):
    with Site(agents, monkeypatch, tp=tp) as site:
        use_template(site, unguessable)
        router = site.router()
        first, second = sessions.chat(turns=2)
        home = site.engines[router.send(CHAT, first).node]
        home.queue_tokens = 10**7
        home.tell_load()
        wait_until(lambda: router.proxy.engines.loads[home.name].queue_tokens, 10, "the load is known")

        [other] = [engine for engine in site.engines.values() if engine is not home]
        target, keys = agents.entered[other.name], [*home.chains(CHAT, first)[0].values()]
        agents.wait_for(lambda: all(target.node.discovery.map.has(home.name, chain[-1]) for chain in keys))
        monkeypatch.setattr("tests.mesh.router.site.put", lambda *_: None)
        monkeypatch.setattr(site, "settle", lambda *_: None)
        answer = router.send(CHAT, second)
        assert (answer.node, "to fetch from peers" in answer.reason) == (other.name, True)

        agents.wait_for(lambda: all(target.store.get(key) is not None for chain in keys for key in chain))


@pytest.mark.parametrize(("queue_tokens", "stays"), [(500, True), (2000, False)])
def test_short_chat_moves_only_for_a_clear_gain(site, queue_tokens, stays):
    router = site.router()
    first, second = sessions.chat(turns=2)
    home = router.send(CHAT, first).node

    site.engines[home].queue_tokens = queue_tokens
    site.engines[home].tell_load()
    site.agents.wait_for(lambda: router.proxy.engines.loads[home].queue_tokens == queue_tokens)
    assert (router.send(CHAT, second).node == home) == stays


@pytest.mark.parametrize("other", ["key", "salt"])
def test_earlier_turns_are_not_matched_across_api_keys_or_cache_salts(site, other):
    router = site.router()
    for turn, body in enumerate(sessions.chat(turns=3)):
        salt, key = (str(turn * (other == name)) for name in ("salt", "key"))
        assert "estimated" not in router.send(CHAT, body | {"cache_salt": salt}, Authorization=f"Bearer {key}").reason
    assert site.tokenized() == 3


@pytest.mark.parametrize("own", [None, "ses_1", "x-kvmesh-" + "0" * 24, "x-kvmesh-"])
@pytest.mark.parametrize("place", ["header", "body"])
def test_client_session_id_reaches_the_engine_unchanged(site, own, place):
    router = site.router()
    headers = {"X-Session-ID": own} if own and place == "header" else {}
    fields = {"session_id": own} if own and place == "body" else {}
    for body, is_tagged in ((next(sessions.chat()), True), ({"model": "m", "messages": []}, False)):
        served = site.engines[router.send(CHAT, body | fields, **headers).node].served[-1]
        assert (served.session_id, served.is_tagged) == (own, is_tagged)


@pytest.mark.parametrize(("by", "left"), [(("--salt", "s"), 1), (("--model", "m"), 0)])
def test_purge_also_deletes_the_request_tags_of_the_purged_prompts(site, cli, by, left):
    router = site.router()
    for salt in "st":
        router.send(CHAT, next(sessions.chat()) | {"cache_salt": salt})

    def tags():
        return sum(engine.mesh.stats()["tags"]["prompts"] for engine in site.engines.values())

    assert tags() == 2
    ran = cli("purge", *by, "--yes")
    assert (ran.code, tags()) == (0, left), ran.err


def test_template_dropping_old_thinking_counts_as_cache_break_and_misprediction(site, cli):
    use_template(site, without_old_thinking)
    router = site.router()
    *bodies, last = sessions.chat(turns=4)
    last["messages"] += [{"role": "assistant", "content": "Done."}, {"role": "user", "content": "And now?"}]
    [node] = {router.send(CHAT, body, **{"User-Agent": "opencode/1.19 x"}).node for body in (*bodies, last)}

    assert site.wait_checked(router, 4) == {"confirmed": 3, "mispredicted": 1}
    *_, previous, served = site.engines[node].served
    [row] = json.loads(cli("breaks", "--json").out)["causes"]
    assert (row["cause"], row["clients"]) == ("template_changed", ["opencode"])
    assert row["lost_tokens"] == (previous.tokens // CHUNK - served.cached_chunks) * CHUNK
    assert "opencode" in cli("breaks").out

    ran = cli("explain", "--last", "4", node=node)
    lost, new = row["lost_tokens"] // CHUNK, served.tokens // CHUNK - previous.tokens // CHUNK
    reasons = [line.split("  ")[-1].strip() for line in ran.out.splitlines()[1:]]
    assert (reasons[0], f"engines on {node}" in ran.err) == (f"template_changed:{lost}, new:{new}", True)
    assert [reason.partition(":")[0] for reason in reasons[1:]] == ["new"] * 3


@pytest.mark.parametrize("is_blind", [False, True])
def test_tokens_lost_to_a_prefix_cache_break_are_counted_from_reported_keys(site, is_blind):
    router = site.router()
    first, second = list(sessions.chat(turns=3))[1:]
    second["messages"][0] = {"role": "system", "content": "It is 9:00."}
    for engine in site.engines.values():
        engine.refuses_to_tokenize = is_blind

    engine = site.engines[router.send(CHAT, first).node]
    router.send(CHAT, second)
    before, after = (next(iter(engine.chains(CHAT, body)[0].values())) for body in (first, second))
    [row] = router.stats()["breaks"]
    assert (row["cause"], row["lost_tokens"]) == ("system_changed", len({*before} - {*after}) * CHUNK)


@pytest.mark.parametrize(("template", "causes"), [(with_merged_system, {"system_appended": 3}), (plain_template, {})])
def test_appended_system_message_breaks_prefix_cache_if_the_template_moves_it(site, template, causes):
    use_template(site, template)
    router = site.router()
    for body in sessions.messages(turns=4, reminds=True):
        router.send(MESSAGES, body)

    site.wait_checked(router, 4)
    assert {row["cause"]: row["requests"] for row in router.stats()["breaks"]} == causes


@pytest.mark.parametrize(
    ("fault", "outcome", "remedy"),
    [
        ("template", "mispredicted", "another way than its /tokenize"),
        ("tokenizer", "blind", "refuse to tokenize"),
        ("old connector", "unreported", "upgrade kvmesh"),
        ("lost header", "unreported", "removes the session header"),
    ],
)
def test_persistent_self_check_failure_is_shown_in_top_with_a_suggested_fix(
    site, cli, monkeypatch, caplog, fault, outcome, remedy
):
    monkeypatch.setattr(self_check, "LASTING_REQUESTS_MIN", 3)
    monkeypatch.setattr(learner, "RETRY_DELAYS_S", (0.0, 0.01))
    for engine in site.engines.values():
        engine.reports = fault != "old connector"
        engine.template = unguessable if fault == "template" else plain_template
        engine.refuses_to_tokenize = fault == "tokenizer"
        engine.tell_load()
    if fault == "lost header":
        monkeypatch.setattr("tests.mesh.router.site.split_tag", lambda _: (None, None))

    router = site.router()
    with caplog.at_level(logging.WARNING):
        for seed in range(4):
            router.send(CHAT, next(sessions.chat(seed, words=1000)))
        assert site.wait_checked(router, 4) == {outcome: 4}

    assert caplog.text.count(remedy) == 1
    top = " ".join(cli("top", "--once").out.split())
    assert (f"100% {outcome}" in top, remedy in top) == (True, True)
    metrics = exposition_text(site.agents.do(router.node.stats), {}, "")[0].decode()
    assert f'kvmesh_router_checks_total{{outcome="{outcome}"}} 4.0' in metrics


@pytest.mark.long
def test_tokenizing_is_spread_over_idle_engines(agents, monkeypatch):
    with Site(agents, monkeypatch, "abc") as site:
        router = site.router()
        for seed in range(40):
            router.send(COMPLETIONS, next(sessions.completions(seed, words=10)))
    assert all(engine.tokenized for engine in site.engines.values())


def test_disaggregated_later_turn_is_tokenized_only_if_template_may_rewrite_history(agents, monkeypatch):
    with Site(agents, monkeypatch, "a", role="decode") as site:
        router = site.router()
        *bodies, last = sessions.chat()
        assert_history_is_found(site, [router.send(CHAT, body) for body in bodies])
        assert site.tokenized() == 1

        last["messages"].append({"role": "user", "content": "And now?"})
        assert "estimated" not in router.send(CHAT, last).reason
        assert site.tokenized() == 2


def test_tag_hashing_key_is_derived_from_the_cluster_key():
    first, second = (Keyring([generate_key()]) for _ in "12")
    keys = [process._tag_key(keyring) for keyring in (first, Keyring(first.keys), second, None)]
    assert (keys[0] == keys[1], len(set(keys)), first.keys[0] in keys) == (True, 3, False)


def router_bytes(work):
    """The bytes that kvmesh's code has allocated during `work`, and not freed."""
    tracemalloc.start()
    try:
        work()
        gc.collect()
        ours = [tracemalloc.Filter(inclusive=True, filename_pattern=f"{folder}/*") for folder in kvmesh.__path__]
        return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces(ours).traces)
    finally:
        tracemalloc.stop()


@pytest.mark.long
def test_router_does_not_hold_prompt_tokens_or_text_while_streaming(site, monkeypatch):
    monkeypatch.setattr("tests.mesh.router.site.put", lambda *_: None)
    router, streams = site.router(), []
    for engine in site.engines.values():
        engine.between = asyncio.Event()

    async def open_stream(session):
        body = next(sessions.chat(words=17_000)) | {"stream": True}  # always the same, so that no table grows
        streams.append(await session.post(CHAT, json=body))
        await streams[-1].content.readany()

    async def connect():
        return aiohttp.ClientSession(f"http://{router.addresses['proxy_address']}")

    session = site.agents.run(connect())
    try:
        for _ in range(5):
            site.agents.run(open_stream(session))
        size = router_bytes(lambda: [site.agents.run(open_stream(session)) for _ in range(5)])
        assert sum(engine["open_requests"] for engine in router.stats()["engines"]) == 10
    finally:
        site.agents.run(session.close())
    assert min(served.tokens for engine in site.engines.values() for served in engine.served) > 100_000
    assert size / 5 < 200_000


@pytest.mark.long
def test_long_cache_salts_of_rejected_requests_do_not_leak_router_memory(site):
    router = site.router()
    for engine in site.engines.values():
        engine.handler = lambda path, _: web.Response(status=400) if path == COMPLETIONS else None
        engine._prefill = lambda *_: None

    async def send_all():
        async with aiohttp.ClientSession(f"http://{router.addresses['proxy_address']}") as session:
            for number, body in enumerate([{"model": "m", "prompt": "hi"}, next(sessions.completions())] * 10):
                async with session.post(COMPLETIONS, json=body | {"cache_salt": f"{number:500000}"}) as response:
                    assert response.status == 400

    assert router_bytes(lambda: site.agents.run(send_all())) < 2_000_000


def cache_directly(site, router, node, path, body):
    """Serve a request without a router, and wait until `router` has its chunks in its index."""
    engine = site.engines[node]
    engine._prefill(path, body, None)
    (keys,) = engine.chains(path, body)[0].values()
    site.agents.wait_for(lambda: router.node.discovery.map.has(node, keys[-1]))
    return len(keys)


def test_short_completion_hides_no_cached_document_with_its_preamble(site):
    router, preamble = site.router(), "p" * 1100
    document = {"model": "m", "prompt": preamble + "d" * 20_000}
    chunks = cache_directly(site, router, "b", COMPLETIONS, document)

    router.send(COMPLETIONS, {"model": "m", "prompt": preamble + "short"})
    answer = router.send(COMPLETIONS, document)

    assert (answer.node, answer.found_chunks) == ("b", chunks)


def test_self_check_counts_a_hit_that_the_router_has_missed(site):
    router, first = site.router(), {"model": "m", "prompt": "p" * 12_288}
    (other,) = set(site.engines) - {router.send(COMPLETIONS, first).node}
    longer = first | {"prompt": first["prompt"] + "d" * 10_000}
    cache_directly(site, router, other, COMPLETIONS, longer)

    assert router.send(COMPLETIONS, longer).node != other

    wait_until(lambda: router.stats()["checks"]["mispredicted"] == 1, 10, "the miss is counted")


@pytest.mark.long
def test_new_router_finds_the_holder_of_a_conversation_if_engines_report_only_a_namespace(agents, monkeypatch):
    with Site(agents, monkeypatch, "abc", reports=False) as site:
        router = site.router()
        for seed in range(6):
            *_, before, turn, last = sessions.chat(seed)
            cache_directly(site, router, "b", CHAT, before)

            assert [router.send(CHAT, body).node for body in (turn, last)] == ["b", "b"]
        assert site.tokenized() == 6

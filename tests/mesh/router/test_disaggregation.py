"""Prefill/decode disaggregation in the router: which requests are split, the fields sent, and failure handling."""

import asyncio
import json
import random
import re
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.handover import FIELD, ID_FIELD, Chain, Handover
from kvmesh.router.engines.engine_state import FAILURES_MAX
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.connections import open_session
from kvmesh.router.proxy.server import Proxy
from tests.mesh.router.role_loads import load
from tests.support.chunks import SPACE
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until_async

PATH = "/v1/completions"
PARAMS = "kv_transfer_params"


def prefilled(node="p", tp=1):
    return web.json_response({PARAMS: Handover(tp, [Chain("tag", node, 2, 1)]).params()})


class Routed:
    """A router for the engines `p` and `d`."""

    async def start(self, stack, roles, space):
        self.p, self.d = [await stack.enter_async_context(StubEngine(name)) for name in "pd"]
        self.p.answer, self.runs, self.signals = prefilled(), [], []
        self.session = await stack.enter_async_context(open_session())
        self.pool = EnginePool(self.session, ())
        self.pool.update_from_agents({"p": load(roles[0], self.p.url, space), "d": load(roles[1], self.d.url)})
        routes = PromptRouter(SimpleNamespace(runs=lambda keys, start=0, **_: [] if start else self.runs))
        self.proxy = Proxy(
            self.pool,
            routes,
            lambda *_: None,
            self.session,
            RouterSettings(),
            signal_failure=lambda *arguments: self.signals.append(arguments),
        )
        server = await stack.enter_async_context(TestServer(self.proxy.app(), handler_cancellation=True))
        self.url, self.client = str(server.make_url("")), await stack.enter_async_context(aiohttp.ClientSession())

    async def ask(self, tokens=600, path=PATH, **more):
        body = {"model": "m", "prompt": random.choices(range(1000), k=tokens), "stream": True, **more}
        async with self.client.post(self.url + path, json=body) as answer:
            return answer.status, await answer.read(), answer.headers

    def got(self, engine):
        return [document for path, document, _ in engine.asked if not re.search("token|render|health", path)]


def run(work, roles=("prefill", "decode"), space=SPACE):
    async def main():
        async with AsyncExitStack() as stack:
            await (routed := Routed()).start(stack, roles, space)
            await work(routed)

    asyncio.run(main())


def test_only_the_decoder_is_asked_for_log_probabilities():
    """vLLM refuses ``logprob_token_ids`` without ``logprobs`` (``entrypoints/openai/completion/protocol.py``)."""

    async def work(r):
        await r.ask(logprobs=2, logprob_token_ids=[1, 2])
        await wait_until_async(lambda: r.got(r.p), 10, "the prefill engine is asked")

        assert r.got(r.p)[0].keys() == {"model", "prompt", "stream", "max_tokens", PARAMS}
        assert r.got(r.d)[0]["logprob_token_ids"] == [1, 2]

    run(work)


@pytest.mark.parametrize("roles", [("prefill", "decode"), ("prefill", "both")], ids=str)
def test_prefiller_and_decoder_are_asked_concurrently(roles):
    async def work(r):
        r.p.hangs = True
        forged = {"kvmesh": {"keep_s": 5}, FIELD: {"tp": 1, "node": "x"}, "remote_host": "x", "do_remote_decode": True}
        status, text, headers = await r.ask(max_tokens=99, min_tokens=9, n=2, stream_options={}, **{PARAMS: forged})
        assert (status, text) == (200, b"data: one\n\ndata: two\n\n")
        assert (headers["x-kvmesh-node"], headers["x-kvmesh-prefill-node"]) == ("d", "p")
        (prefill,), (decode,) = r.got(r.p), r.got(r.d)
        name = prefill[PARAMS].pop(ID_FIELD)
        assert prefill == {
            "model": "m", "prompt": decode["prompt"], "stream": False, "max_tokens": 1,
            PARAMS: {"kvmesh": {"keep_s": 5}, "do_remote_decode": True, "do_remote_prefill": False},
        }  # fmt: skip
        assert (decode["max_tokens"], decode["n"]) == (99, 2)
        assert decode[PARAMS] == {"kvmesh": {"keep_s": 5}, **Handover(1, node="p", wait_s=10, id=name).params()}
        await wait_until_async(
            lambda: not any(engine.running_requests for engine in r.pool.all()), 10, "both have ended"
        )

    run(work, roles)


@pytest.mark.parametrize(
    "more",
    [{"tokens": 512}, {"prompt": [[1] * 600, [2] * 600]}, {"echo": True}, {"prompt_logprobs": 0}],
    ids=["short", "several prompts", "echo", "prompt_logprobs"],
)
def test_requests_unfit_for_disaggregation_go_to_the_decoder_alone(more):
    async def work(r):
        _, _, headers = await r.ask(**more)
        assert (headers["x-kvmesh-node"], r.got(r.p), PARAMS in r.got(r.d)[0]) == ("d", [], False)

    run(work)


def test_repeat_of_a_request_that_has_crashed_its_prefill_engine_is_not_disaggregated():
    async def work(r):
        r.d.hangs = True
        r.p.status = 500
        first = asyncio.create_task(r.ask(prompt=[5] * 600))
        await wait_until_async(lambda: "/health" in r.p.paths(), 10, "the router finds the prefill engine dead")
        first.cancel()
        await asyncio.wait([first])

        r.d.hangs = False
        assert ((await r.ask(prompt=[5] * 600))[0], r.p.paths().count(PATH)) == (200, 1)

    run(work)


def test_prompt_cached_on_any_node_skips_the_prefill_engine():
    async def work(r):
        r.runs.append(Run("elsewhere", 96 // SPACE.chunk_tokens, "ram", 0))
        await r.ask()
        assert (r.got(r.p), len(r.got(r.d))) == ([], 1)

    run(work)


def test_all_requests_of_a_burst_sharing_an_uncached_prefix_use_the_prefill_engine():
    async def work(r):
        r.p.hangs = r.d.hangs = True
        burst = [asyncio.create_task(r.ask(prompt=[5] * 600)) for _ in range(3)]
        await wait_until_async(lambda: len(r.got(r.p)) == 3, 10, "the prefill engine has all")
        for request in burst:
            request.cancel()
        await asyncio.wait(burst)

    run(work)


@pytest.mark.parametrize("why", ["other weights", "no prefill engine is available", "queues of over 30 s"])
def test_the_log_and_the_response_say_why_a_prefiller_is_not_used(why, caplog):
    async def work(r):
        r.pool.all()[0].unreachable("gone" * ("available" in why))
        r.pool.load_of(r.pool.all()[0]).queue_tokens = 31_000 * ("queues" in why)
        for _ in range(2):
            assert why in (await r.ask())[2]["x-kvmesh-reason"]
        assert (r.got(r.p), caplog.text.count(why)) == ([], 1)

    run(work, space=replace(SPACE, revision="other") if "weights" in why else SPACE)


@pytest.mark.parametrize(("tokens", "wait_s"), [(20_000, 300), (600, None)], ids=str)
def test_only_a_long_prompt_queues_for_a_busy_prefiller(tokens, wait_s):
    async def work(r):
        prefiller, decoder = map(r.pool.load_of, r.pool.all())
        prefiller.prefill_tokens_per_s = decoder.prefill_tokens_per_s = 100.0
        prefiller.queue_tokens = 10_000
        await r.ask(tokens)

        assert r.got(r.d)[0].get(PARAMS, {}).get(FIELD, {}).get("wait_s") == wait_s

    run(work)


@pytest.mark.parametrize("is_late", [False, True])
def test_prefiller_unfinished_when_decode_ends_counts_as_failed_only_if_overdue(monkeypatch, is_late):
    monkeypatch.setattr("kvmesh.router.prefill_choice.USUAL_WAIT_S_MAX", 0.0 if is_late else 60.0)

    async def work(r):
        r.p.hangs = True
        for _ in range(FAILURES_MAX):
            await r.ask()
            await wait_until_async(
                lambda: not any(engine.running_requests for engine in r.pool.all()), 10, "both have ended"
            )
        assert ("x-kvmesh-prefill-node" in (await r.ask())[2]) != is_late

    run(work)


def test_decoder_error_does_not_count_as_success_of_a_hung_prefiller():
    async def work(r):
        r.p.hangs, r.d.status = True, 400
        health = r.pool.all()[0].state
        for _ in range(FAILURES_MAX - 1):
            health.failed("", "", 0.0)
        assert (await r.ask())[0] == 400
        await wait_until_async(
            lambda: not any(engine.running_requests for engine in r.pool.all()), 10, "both have ended"
        )
        health.failed("", "", 0.0)
        assert health.name == "suspect"

    run(work)


@pytest.mark.parametrize("fault", ["drops", "500", "no handover", "no JSON", "gone", "other node", "other size"])
def test_decode_request_is_resent_if_prefill_fails_or_returns_an_unexpected_handover(fault):
    async def work(r):
        handle = r.d._stream

        async def waits_for_what_never_comes(request):
            if (await request.json()).get(PARAMS, {}).get(FIELD, {}).get("node"):
                await asyncio.Event().wait()
            return await handle(request)

        r.d._stream = waits_for_what_never_comes
        r.p.drops, r.p.status = int(fault == "drops"), 500 * (fault == "500")
        r.p.answer = {
            "no JSON": web.Response(text="<"), "other node": prefilled("q"), "other size": prefilled(tp=2)
        }.get(fault, web.json_response({}))  # fmt: skip
        if fault == "gone":
            await r.p.stop()
        status, text, headers = await r.ask()
        assert (status, text) == (200, b"data: one\n\ndata: two\n\n")
        is_handed_over = fault.startswith("other")
        assert bool(r.signals) != is_handed_over, "a signal would end the second request's wait, which has the same id"
        assert ("x-kvmesh-prefill-node" in headers) == is_handed_over
        assert r.got(r.d)[-1].get(PARAMS) == (json.loads(r.p.answer.text)[PARAMS] if is_handed_over else None)

    run(work)


def test_decoder_gets_one_request_if_the_handover_succeeds():
    async def work(r):
        handle = r.d._stream

        async def after_the_prefill(request):
            await wait_until_async(lambda: r.got(r.p) and not r.pool.all()[0].running_requests, 10, "it is prefilled")
            return await handle(request)

        r.d._stream = after_the_prefill
        assert ((await r.ask())[0], len(r.got(r.d)), r.signals) == (200, 1, [])

    run(work)


def test_client_disconnect_cancels_prefill_and_decode_without_counting_a_failure(monkeypatch):
    monkeypatch.setattr("kvmesh.router.prefill_choice.USUAL_WAIT_S_MAX", 0.0)

    async def work(r):
        r.p.hangs = r.d.hangs = True
        asking = asyncio.create_task(r.ask())
        await wait_until_async(lambda: r.got(r.p) and r.got(r.d), 10, "both have it")
        asking.cancel()
        await wait_until_async(
            lambda: not any(engine.running_requests for engine in r.pool.all()), 10, "both have ended"
        )
        assert [engine.failures for engine in r.pool.all()] == [0, 0]

    run(work)


def test_prefill_engine_serves_the_whole_request_if_the_decode_engine_is_down():
    async def work(r):
        await r.d.stop()
        r.p.answer, r.p.drops = None, 0
        status, _, headers = await r.ask()
        assert (status, headers["x-kvmesh-node"], PARAMS in r.got(r.p)[-1]) == (200, "p", False)

    run(work)


def test_without_disaggregation_router_strips_only_the_clients_handover_field():
    async def work(r):
        r.p.answer = None
        await r.ask(**{PARAMS: {"do_remote_decode": True, FIELD: {"tp": 1}}})
        assert [body[PARAMS] for body in r.got(r.p) + r.got(r.d)] == [{"do_remote_decode": True}]

    run(work, ("both", "both"))


def test_engine_roles_are_keyed_by_url_and_survive_an_agent_restart():
    engines = EngineLoads()
    for engine, role in enumerate(("prefill", "decode")):
        engines.tell(ProcessId(engine, "id"), 0.0, queue_tokens=0, url=f"http://{role}", role=role)
    pool = EnginePool(None, ())
    for loads in ({"n": engines.load(0.0, {})}, {}, {"n": EngineLoads().load(0.0, {})}):
        pool.update_from_agents(loads)
        assert {engine.url: engine.role for engine in pool.all()} == {
            "http://prefill": "prefill",
            "http://decode": "decode",
        }
        assert [engine.role for engine in pool.eligible("m")] == ["decode"]


@pytest.mark.parametrize("prompt", ["x" * 600, [1] * 600], ids=["text", "tokens"])
def test_a_list_of_one_prompt_is_disaggregated(prompt):
    async def work(r):
        assert (await r.ask(prompt=[prompt]))[2]["x-kvmesh-prefill-node"] == "p"

    run(work)


@pytest.mark.parametrize(("node", "why"), [("p", "no prefill engine is available"), ("d", "agent is draining")])
def test_request_is_not_disaggregated_if_a_required_node_is_draining(node, why):
    async def work(r):
        r.pool.loads[node] = msgspec.structs.replace(r.pool.loads[node], is_draining=True)
        assert why in (await r.ask())[2]["x-kvmesh-reason"]
        assert r.got(r.p) == []

    run(work)


def test_prefill_failure_after_decode_response_starts_is_signalled_to_prefill_node():
    async def work(r):
        r.d.between, has_begun = asyncio.Event(), asyncio.Event()

        async def fails(_request):
            await has_begun.wait()
            return web.Response(status=500)

        r.p.answer, r.p._stream = None, fails
        async with r.client.post(r.url + PATH, json={"model": "m", "prompt": [1] * 600, "stream": True}) as answer:
            has_begun.set()
            await wait_until_async(lambda: r.signals, 10, "it is signalled")
            r.d.between.set()
            await answer.read()
        (decode,) = r.got(r.d)
        assert r.signals == [("p", decode[PARAMS][FIELD]["id"])]

    run(work)


@pytest.mark.parametrize(("decoder_status", "lines"), [(200, 1), (400, 0)])
def test_request_rejected_by_the_prefiller_but_not_the_decoder_is_logged_once(decoder_status, lines, caplog):
    async def work(r):
        async def after_the_prefill(request):
            if PARAMS in await request.json():
                await asyncio.Event().wait()
            return web.Response(status=decoder_status)

        r.p.status, r.d._stream = 400, after_the_prefill
        for _ in range(2):
            assert (await r.ask())[0] == decoder_status
        await wait_until_async(
            lambda: not any(engine.running_requests for engine in r.pool.all()), 10, "both have ended"
        )
        assert caplog.text.count("refused a request with status 400") == lines

    run(work)


@pytest.mark.parametrize(("counted", "expected"), [({"remote_prefill_cached_tokens": 48}, 48), ({}, 16)])
def test_reported_cached_tokens_exclude_tokens_just_computed_by_the_prefill_engine(counted, expected):
    async def work(r):
        r.runs.append(Run("elsewhere", 16 // SPACE.chunk_tokens, "ram", 0))
        r.p.answer = web.json_response({PARAMS: json.loads(prefilled().text)[PARAMS] | counted})
        r.d.answer = web.json_response({"usage": {"prompt_tokens_details": {"cached_tokens": 592}}})
        assert json.loads((await r.ask())[1]) == {"usage": {"prompt_tokens_details": {"cached_tokens": expected}}}

    run(work)


def test_client_supplied_sidecar_host_headers_are_not_forwarded():
    async def work(r):
        forged = dict.fromkeys(("X-Prefiller-Host-Port", "x-encoder-hosts-ports", "x-kv-cache-source-host-port"), "x:1")
        async with r.client.post(r.url + PATH, json={"model": "m", "prompt": [1] * 600}, headers=forged) as answer:
            await answer.read()
        await wait_until_async(lambda: r.got(r.p), 10, "both have it")
        assert not any("x:1" in headers.values() for _, _, headers in r.p.asked + r.d.asked)

    run(work)

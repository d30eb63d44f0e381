"""The hints and salts that SGLang drops in two APIs: a real router before stub engines."""

import json

import aiohttp
import pytest

from kvmesh.engines.hints import Hint, hint_in
from kvmesh.keys.label_sets import UNREADABLE_LABEL
from kvmesh.prompts.body import CHAT, MESSAGES, RESPONSES
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import SGLANG_0_HEADER, SGLANG_HEADER, VLLM_HEADER, split_tag
from kvmesh.protocol.routed_hints import as_params, split_hint
from kvmesh.router import decision
from tests.mesh.router.site import SPACE, CachingEngine, Site

pytestmark = pytest.mark.slow  # agents and a router

NEW = EngineReport(tag_header=SGLANG_HEADER, hint_header=SGLANG_HEADER)
BEFORE_1 = EngineReport(tag_header=SGLANG_0_HEADER, hint_header=SGLANG_0_HEADER)


@pytest.fixture
def fleet(agents, monkeypatch):
    """``fleet(*reports)`` starts an engine for each, and returns a function that sends a request to their router."""

    def start(*reports):
        by_name = dict(zip("ab", reports, strict=False))

        def tell_load(engine):
            engine.mesh.tell_load(0, 100.0, serves={"m": SPACE}, url=engine.url, report=by_name[engine.name])

        monkeypatch.setattr(CachingEngine, "tell_load", tell_load)
        for name in by_name:
            site.add_node(name)
        router = site.router()
        agents.wait_for(lambda: sum(engine.is_up for engine in router.proxy.engines.all()) == len(reports))

        async def post(path, body):
            async with (
                aiohttp.ClientSession(f"http://{router.addresses['proxy_address']}") as session,
                session.post(path, json=body, headers={SGLANG_HEADER: "route"}) as response,
            ):
                text = await response.text()
            if response.status != 200:
                return response.status, text
            node = response.headers["x-kvmesh-node"]
            return node, *next(asked[1:] for asked in reversed(site.engines[node].asked) if asked[0] == path)

        return lambda path, body: agents.run(post(path, body))

    with Site(agents, monkeypatch, names="") as site:
        yield start


def request(path, text="hi", **fields):
    prompt = {"input": text} if path == RESPONSES else {"messages": [{"role": "user", "content": text}]}
    return {"model": "m"} | prompt | fields


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES])
def test_hint_is_appended_to_a_value_that_reaches_the_scheduler(fleet, path):
    send = fleet(NEW)
    cases = [
        ("hi", {"label": "é\r\n", "keep_s": 5}, Hint(5, "é\r\n")),
        ("long " * 1000, {"label": "😀" * 100}, Hint(label="😀" * 100)),
        ("hi", {"label": "x" * 5000}, Hint(label=UNREADABLE_LABEL)),
        ("hi", None, None),
    ]

    for text, given, expected in cases:
        fields = {"custom_params": {"kvmesh": given}, "extra_key": "own", "request_id": "own"}
        _, body, headers = send(path, request(path, text, **fields))

        extra_key, in_body = split_hint(body["extra_key"])
        routing_key, in_header = split_hint(headers[SGLANG_HEADER])
        assert hint_in(as_params(in_body if path == RESPONSES else in_header), "", decision.log) == expected
        assert (extra_key, split_tag(routing_key)[0], body["request_id"]) == ("own", "route", "own")


@pytest.mark.parametrize(
    ("report", "paths"),
    [
        (NEW, [CHAT]),
        (EngineReport(tag_header=SGLANG_HEADER), [RESPONSES, MESSAGES]),
        (EngineReport(tag_header=VLLM_HEADER), [RESPONSES, MESSAGES]),
        (EngineReport(hint_header="authorization"), [RESPONSES, MESSAGES]),
    ],
)
def test_nothing_is_appended_that_the_engine_does_not_need_or_cannot_read(fleet, report, paths):
    send = fleet(report)
    for path in paths:
        sent = request(path, custom_params={"kvmesh": {"label": "customer"}}, cache_salt="salt")
        _, body, headers = send(path, sent)
        assert body == sent
        assert "kvmesh_hint" not in json.dumps(headers)


@pytest.mark.parametrize(
    "report", [BEFORE_1, EngineReport(tag_header=SGLANG_0_HEADER), EngineReport(hint_header=SGLANG_0_HEADER)]
)
def test_salt_that_the_engine_would_drop_is_refused(fleet, report):
    send = fleet(report)

    status, text = send(MESSAGES, request(MESSAGES, cache_salt="salt"))

    assert status == 400
    assert "drops cache_salt" in json.loads(text)["error"]["message"]
    assert send(MESSAGES, request(MESSAGES))[0] == send(RESPONSES, request(RESPONSES, cache_salt="salt"))[0] == "a"


def test_salt_goes_to_an_engine_that_keeps_it(fleet):
    send = fleet(BEFORE_1, NEW)
    assert {send(MESSAGES, request(MESSAGES, cache_salt=str(salt)))[0] for salt in range(8)} == {"b"}

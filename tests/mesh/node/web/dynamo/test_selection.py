"""The worker selection API that NVIDIA Dynamo's routers call, tested with real agents."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from kvmesh.node.scoring import loads, route
from kvmesh.node.web.dynamo.workers import BOOKED_S, AgentEndpoints, Booking, Worker, Workers, nodes_of
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put, range_of
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until

CHUNK = SPACE.chunk_tokens
PROMPT = {"model_name": "chat", "token_ids": range_of(0, 5 * CHUNK + 4)}


@pytest.fixture(autouse=True)
def always_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll every node's load for each query, with a generous timeout."""
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 0.0)
    monkeypatch.setattr(loads, "LOAD_TIMEOUT_S", 10.0)


class Client:
    """A client that calls one agent's selection API, as Dynamo's router does."""

    def __init__(self, agents: LocalAgents, port: str) -> None:
        self.agents = agents
        self._url = f"http://127.0.0.1:{port}"

    def __call__(self, method: str, path: str, fields: Any = None) -> tuple[int, Any]:
        async def ask() -> tuple[int, Any]:
            async with (
                aiohttp.ClientSession() as session,
                session.request(method, self._url + path, json=fields) as answer,
            ):
                return answer.status, await answer.json()

        return self.agents.run(ask())

    def worker(self, path: str, **fields: Any) -> int:
        """The worker that is selected for `PROMPT`."""
        status, answer = self("POST", path, PROMPT | fields)
        assert status == 200, answer
        return int(answer["worker_id"])


@pytest.fixture
def router(agents: LocalAgents) -> Client:
    """A router with the workers 1 and 2, on the agents a and b."""
    a = agents.start("a", http_port=0)
    b = agents.start("b", join=("a",))
    agents.wait_alive(a, "b")
    agents.wait_alive(b, "a")
    client = Client(agents, agents.do(a.facts)["http_address"].rpartition(":")[2])
    for number, node in enumerate("ab", 1):
        worker = {"worker_id": number, "model_name": "chat", "endpoint": f"http://{node}:8000", "block_size": 16}
        assert client("POST", "/workers", worker | {"kv_events_endpoint": None})[0] == 201
    return client


def tell(router: Client, node: str, queue_tokens: int) -> None:
    """Report the model and a queue of `queue_tokens` for an engine on `node`."""
    router.agents.mesh(node).tell_load(queue_tokens, 1000.0, serves={"chat": SPACE})


@pytest.mark.slow  # it waits for the journal and for the load
def test_worker_with_cached_prefix_is_chosen_until_busy(router: Client) -> None:
    put(router.agents.mesh("b"), SPACE, chain_of(SPACE, 5))
    tell(router, "a", 0)
    tell(router, "b", 0)
    wait_until(lambda: router("POST", "/select", PROMPT)[1]["overlap"]["cpu"] == 5 * CHUNK, 10, "the chunks are seen")
    status, answer = router("POST", "/select", PROMPT)
    candidates = answer.pop("candidates")
    assert (status, answer) == (
        200,
        {
            "model_name": "chat",
            "routing_group": "default",
            "worker_id": 2,
            "dp_rank": 0,
            "endpoint": "http://b:8000",
            "block_size": 16,
            "overlap": {"longest_matched": 80, "gpu": 0, "dp": {"0": 0}, "cpu": 80, "disk": 80},
            "effective_prefill_tokens": 4,
            "potential_decode_blocks": 6,
            "node": "b",
            "reason": "5 of 5 chunks cached",
        },
    )
    assert [(cost["node"], cost["prefill_s"]) for cost in candidates] == [("b", 0.004), ("a", 0.004)]
    assert router.worker("/select", allowed_worker_ids=[1]) == 1
    _, pinned = router("POST", "/select", PROMPT | {"pinned_worker": {"worker_id": 1, "dp_rank": 3}})
    assert (pinned["worker_id"], pinned["dp_rank"]) == (1, 3)
    _, salty = router("POST", "/select", PROMPT | {"cache_salt": "s"})
    assert salty["effective_prefill_tokens"] == 84
    tell(router, "b", 100_000)
    wait_until(lambda: router.worker("/select") == 1, 10, "the load is seen")


def test_reservation_counts_as_load_until_prefill_completes(router: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(route, "time", SimpleNamespace(monotonic=lambda: now))  # no prefill ends by itself

    first = router.worker("/select_and_reserve", selection_id="x")
    second = router.worker("/select_and_reserve", selection_id="y")
    assert {first, second} == {1, 2}
    assert router("POST", "/select_and_reserve", PROMPT | {"selection_id": "x"})[0] == 409
    router("POST", "/workers", {"worker_id": 3, "model_name": "chat", "endpoint": "http://pod:8000", "node": "a"})
    assert router.worker("/select") == 3  # a prompt goes to one of the two workers of a
    router("DELETE", "/workers/3")
    assert router("POST", "/reservations/x/prefill_complete") == (200, {"status": "ok"})
    assert [router.worker("/select") for _ in range(5)] == [first] * 5
    assert router("DELETE", "/reservations/x") == (200, {"status": "ok"})
    assert router("DELETE", "/reservations/x")[0] == 404


def test_decoding_request_counts_as_load_until_its_reservation_is_deleted(router: Client) -> None:
    for node in "ab":
        tell(router, node, 0)
    for worker in (1, 2):
        reservation = {"selection_id": "x", "worker_id": worker, "isl_tokens": 512}
        assert router("POST", "/reservations", reservation)[0] == 201
        assert router("POST", "/reservations/x/prefill_complete")[0] == 200
        assert {router.worker("/select") for _ in range(10)} == {3 - worker}
        assert router("DELETE", "/reservations/x")[0] == 200


def test_worker_stays_selectable_after_its_agent_stops(router: Client) -> None:
    router.worker("/select")
    router.agents.stop("b")
    tell(router, "a", 100_000)
    wait_until(lambda: router.worker("/select") == 2, 5, "the load is seen")
    assert router("PATCH", "/workers/2", {"endpoint": "http://elsewhere:8000"})[0] == 200
    assert router.worker("/select") == 1


def test_reservation_takes_selection_id_or_worker_id(router: Client) -> None:
    chosen = router.worker("/select", selection_id="x")
    reservation = {"selection_id": "x", "model_name": "chat"}
    status, place = router("POST", "/reservations", reservation)
    assert (status, place) == (
        201,
        reservation | {
            "routing_group": "default", "worker_id": chosen, "dp_rank": 0, "endpoint": f"http://{' ab'[chosen]}:8000"
        },
    )  # fmt: skip
    assert router("POST", "/reservations", reservation)[0] == 404
    other = {"selection_id": "y", "worker_id": 3 - chosen, "isl_tokens": 512, "effective_prefill_tokens": 384}
    assert router("POST", "/reservations", other)[0] == 201
    assert router("POST", "/reservations", other)[0] == 409
    assert router("POST", "/reservations", other | {"selection_id": "z", "worker_id": 7})[0] == 404
    assert router.worker("/select") == chosen


def test_without_an_agent_the_least_reserved_worker_is_chosen(router: Client) -> None:
    for number in (1, 2):
        router("POST", "/workers", {"worker_id": number, "model_name": "chat", "endpoint": "http://elsewhere:8000"})
    chosen = {router.worker("/select_and_reserve") for _ in range(2)}
    assert chosen == {1, 2}
    assert "no agent" in router("POST", "/select", PROMPT)[1]["reason"]


def test_worker_in_sleep_mode_is_not_selected(agents: LocalAgents) -> None:
    engines = [agents.run(StubEngine(name).__aenter__()) for name in "xy"]
    engines[0].sleeps = "/is_sleeping"
    agent = agents.start("a", http_port=0, engines=tuple(engine.url for engine in engines))
    client = Client(agents, agents.do(agent.facts)["http_address"].rpartition(":")[2])
    for number, engine in enumerate(engines):
        assert client("POST", "/workers", {"worker_id": number, "model_name": "chat", "endpoint": engine.url})[0] == 201
    assert {client.worker("/select") for _ in range(12)} == {1}
    for engine in engines:
        agents.run(engine.stop())


def test_too_deeply_nested_json_gets_400_not_500(router: Client) -> None:
    async def ask(depth: int) -> int:
        text = '{"token_ids": [1], "space": {"model": ' + "[" * depth + "]" * depth + "}}"
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{router._url}/api/v1/explain", data=text) as answer,
        ):
            return answer.status

    assert {router.agents.run(ask(depth)) for depth in range(940, 1000, 2)} == {400}


def test_invalid_selection_requests_get_explanatory_errors(router: Client) -> None:
    for path, fields, status, says in [
        ("/select", {"model_name": "chat"}, 400, "token_ids"),
        ("/select", PROMPT | {"token_ids": [-1]}, 400, "token_ids"),
        ("/select", PROMPT | {"model_name": "other"}, 503, "POST /workers"),
        ("/select", [], 400, "invalid request body"),
        ("/reservations", {"isl_tokens": 5, "worker_id": 1}, 400, "selection_id"),
        ("/workers", {"worker_id": "x"}, 400, "worker_id"),
        ("/workers", {"worker_id": 3, "endpoint": "x", "model_name": "x" * 2000}, 400, "model_name"),
        ("/select", PROMPT | {"selection_id": "x" * 2000}, 400, "selection_id"),
        ("/workers", {"worker_id": 3, "endpoint": "x", "data_parallel_size": 1 << 30}, 400, "data_parallel_size"),
    ]:
        got, answer = router("POST", path, fields)
        assert (got, says in answer["error"]) == (status, True), answer
    assert router("DELETE", "/workers/2")[1]["endpoint"] == "http://b:8000"
    assert router("DELETE", "/workers/2")[0] == 404
    assert [worker["worker_id"] for worker in router("GET", "/workers")[1]] == [1]


def test_selection_api_answers_like_dynamos_service(router: Client) -> None:
    assert router("GET", "/health") == (200, {"status": "ok"})
    status, ready = router("GET", "/ready")
    assert (status, ready["ready"], ready["schedulable_workers"], len(ready["workers"])) == (200, True, 2, 2)
    status, changed = router(
        "PATCH", "/workers/1", {"endpoint": "http://a:9001", "block_size": None, "model_name": "x"}
    )
    assert (status, changed["endpoint"], changed["block_size"], changed["model_name"]) == (
        200,
        "http://a:9001",
        16,
        "chat",
    )
    assert changed["lifecycle"] == "schedulable"
    assert router("PATCH", "/workers/9", {})[0] == 404
    assert router("PATCH", "/workers/1", {"block_size": 0})[0] == 400
    for query, count in (
        ("model_name=chat", 2),
        ("model_name=chat&routing_group=x", 0),
        ("model_name=x", 0),
        ("x=1", 2),
    ):
        assert len(router("GET", f"/workers?{query}")[1]) == count
    status, answer = router("POST", "/select", PROMPT | {"token_ids": []})
    assert (status, answer["effective_prefill_tokens"], answer["potential_decode_blocks"]) == (200, 0, 0)
    too_many = {"selection_id": "z", "worker_id": 1, "token_ids": [1, 2], "effective_prefill_tokens": 5}
    status, answer = router("POST", "/reservations", too_many)
    assert (status, "the prompt has 2 tokens" in answer["error"]) == (400, True)
    for number in (1, 2):
        router("DELETE", f"/workers/{number}")
    assert router("GET", "/ready") == (503, {"ready": False, "schedulable_workers": 0, "workers": []})


def test_workers_are_mapped_to_nodes_by_endpoint_or_explicit_node_name() -> None:
    agents = {
        "n1": AgentEndpoints("10.0.0.1:7950"), "N2.example": AgentEndpoints("[fd00::2]:7950"),
        "n3": AgentEndpoints("10.0.0.3:1", ["http://pod:8000"]), "n4": AgentEndpoints("10.0.0.3:2", ["http://10.0.0.1:8001"]),
    }  # fmt: skip
    places = {
        "http://10.0.0.1:8000": "n1", "http://[fd00::2]:8000": "N2.example", "http://n2.example": "N2.example",
        "http://10.0.0.3:8000": None, "http://n3:8000": "n3", "elsewhere": None, "http://[": None,
        "http://pod:8000": "n3", "http://10.0.0.1:8001": "n4",
    }  # fmt: skip
    workers = [Worker(number, endpoint) for number, endpoint in enumerate(places)]
    assert nodes_of(workers, agents) == {number: node for number, node in enumerate(places.values()) if node}
    assert nodes_of([Worker(1, "", node="n4"), Worker(2, "http://n3", node="gone")], agents) == {1: "n4"}


def test_worker_reservation_expires_after_its_timeout() -> None:
    workers = Workers()
    assert workers.book("x", Booking(Worker(1, ""), 0, 10, 10, True), 0.0)
    assert not workers.book("x", Booking(Worker(1, ""), 0, 10, 10, True), BOOKED_S)
    assert workers.book("y", Booking(Worker(1, ""), 0, 5, 5, False), BOOKED_S)
    assert workers.waiting(BOOKED_S) == {1: 10}
    assert workers.book("x", Booking(Worker(2, ""), 0, 3, 3, True), BOOKED_S + 1)
    assert workers.waiting(BOOKED_S + 1) == {2: 3}


def test_reason_names_the_missing_connector_for_a_long_prompt(router: Client) -> None:
    assert "no kvmesh connector" in str(router("POST", "/select", PROMPT))

"""Reordering a prompt's documents to maximize its cached prefix, through the client API and in the router."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Sequence
from typing import Any

import pytest

import kvmesh
from kvmesh.node.scoring.order import LOOKAHEAD_TRIES_MAX, best_order
from kvmesh.router.requests.documents import DocumentOrders
from kvmesh.router.requests.request_body import RequestBody
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE

FRONT = list(range(20))


def documents(count: int) -> list[list[int]]:
    return [[1000 * number + n for n in range(40)] for number in range(1, count + 1)]


def store(mesh: kvmesh.Mesh, texts: list[list[int]]) -> None:
    chain = SPACE.chain([*FRONT, *(token for text in texts for token in text)])
    mesh.put(SPACE, dict.fromkeys(chain, lambda view: view.zero_()))


def test_order_puts_documents_of_cached_prefix_first(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    a, b, c, d = documents(4)
    assert mesh.order(SPACE, FRONT, [a, b, c]) == [0, 1, 2], "nothing is cached"
    store(mesh, [c, a, d])
    assert mesh.order(SPACE, FRONT, [a, b, c]) == [2, 0, 1]
    assert mesh.order(SPACE, FRONT, [a, b, c], keep_last=1) == [0, 1, 2], "the best one stays at the end"
    assert mesh.order(SPACE, FRONT, [b, d, a, c]) == [3, 2, 1, 0]
    assert mesh.order(SPACE, FRONT, []) == []


@pytest.mark.parametrize("lengths", [[12] * 6, [5] * 6, [3, 40, 0, 2, 40]])
def test_document_order_search_looks_ahead_past_documents_shorter_than_a_chunk(
    agents: LocalAgents, lengths: list[int]
) -> None:
    agents.start("a")
    mesh, texts = agents.mesh("a"), [[100 + number] * length for number, length in enumerate(lengths)]
    store(mesh, texts)
    texts.reverse()
    chain = SPACE.chain([*FRONT, *(token for index in mesh.order(SPACE, FRONT, texts) for token in texts[index])])
    assert mesh.lookup(SPACE, chain).chunks == len(chain)


def test_document_order_search_makes_a_bounded_number_of_lookups_for_short_documents() -> None:
    asked: list[object] = []

    def run_of(chain: Sequence[bytes]) -> int:
        asked.append(chain)
        return 0

    texts = [[number] * (SPACE.chunk_tokens // 3 + 1) for number in range(20)]
    assert best_order(SPACE, [], texts, run_of) == (list(range(20)), 0)
    assert 1 < len(asked) <= LOOKAHEAD_TRIES_MAX


def test_document_order_uses_a_prefix_cached_on_another_node(agents: LocalAgents) -> None:
    a, _ = agents.start("a"), agents.start("b", join=("a",))
    agents.wait_alive(a, "b")
    texts = documents(3)
    store(agents.mesh("b"), texts[::-1])
    agents.wait(a, lambda: a.node.discovery.map.summary().entries > 0)
    assert agents.mesh("a").order(SPACE, FRONT, texts) == [2, 1, 0]


def test_invalid_order_arguments_are_rejected(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    with pytest.raises(kvmesh.CallerError, match="keep_last is 3: use 0 to 2"):
        mesh.order(SPACE, FRONT, documents(2), keep_last=3)
    with pytest.raises(kvmesh.CallerError, match="65 documents are too many: pass at most 64"):
        mesh.order(SPACE, FRONT, documents(65))


# --- the router ------------------------------------------------------------------------------------------------------
def request(names: str, question: str, *, before: str = "", **more: Any) -> bytes:
    parts: list[dict[str, Any]] = [{"type": "text", "text": name, "order": "any"} for name in names]
    parts = [*([{"type": "text", "text": before}] if before else []), *parts, {"type": "text", "text": question}]
    messages = [{"role": "system", "content": "You help."}, {"role": "user", "content": parts}]
    return json.dumps({"model": "m", "messages": messages, **more}).encode()


def texts_of(body: bytes) -> str:
    return "".join(part["text"] for part in json.loads(body)["messages"][1]["content"])


def arrange(orders: DocumentOrders, body: bytes) -> tuple[bytes, list[int]] | None:
    """Arrange and remember a request, as the router does for an accepted one."""
    found = asyncio.run(orders.arrange(RequestBody(body, body)))
    if found is None:
        return None

    orders.remember(found.prefixes)
    return found.text, found.order


def arranged(orders: DocumentOrders, body: bytes) -> str:
    found = arrange(orders, body)
    assert found is not None
    assert b"order" not in found[0], "engines do not know the mark"
    return texts_of(found[0])


def test_router_reorders_documents_to_match_earlier_requests() -> None:
    orders = DocumentOrders()
    assert arranged(orders, request("abc", "?")) == "abc?"
    assert arranged(orders, request("cbda", "!")) == "abcd!"
    assert arranged(orders, request("dbx", "?")) == "dbx?", "no request began with one of them"
    assert arranged(orders, request("dbx", "?", model="other")) == "dbx?"
    assert arranged(orders, request("bad", "?", before="-")) == "-bad?", "something else stands before them"
    body, order = arrange(orders, request("cab", "?")) or (b"", [])
    assert (texts_of(body), order) == ("abc?", [1, 2, 0])


def test_later_turn_keeps_the_document_order_of_the_previous_turn() -> None:
    orders = DocumentOrders()
    first = json.loads(request("abc", "one?"))
    arranged(orders, json.dumps(first).encode())
    for names in ("cab", "bca", "acb"):  # other users' requests
        arrange(orders, request(names, "other?", temperature=1))
    arrange(orders, request("ca", "two?"))
    arrange(orders, request("cba", "three?"))
    first["messages"] += [{"role": "assistant", "content": "1"}, {"role": "user", "content": "more?"}]
    assert arranged(orders, json.dumps(first).encode()) == "abcone?"


def test_a_request_without_documents_is_not_touched() -> None:
    orders = DocumentOrders()
    for body in (
        b'{"order": 1}',
        b'"order"',
        b'{"messages": [{"content": "\\"order\\""}]}',
        b'{"messages": 5, "order":',
        b"",
    ):
        assert arrange(orders, body) is None
    assert arrange(orders, json.dumps({"messages": [{"content": [{"order": "last"}]}]}).encode()) is None


def test_documents_over_the_limit_keep_their_order() -> None:
    orders, names = DocumentOrders(), "".join(map(chr, range(300, 5300)))
    assert arranged(orders, request(names, "?")) == arranged(orders, request(names, "?")) == f"{names}?"
    assert arranged(orders, request(names[::-1], "?")) == f"{names[::-1]}?"


@pytest.mark.parametrize("odd", [{"role": "assistant", "tool_calls": []}, {"content": ["text", 5, None]}, "text", None])
def test_messages_without_content_parts_do_not_affect_document_order(odd: Any) -> None:
    orders, body = DocumentOrders(), json.loads(request("abc", "?"))
    arranged(orders, json.dumps(body).encode())
    body["messages"] += [odd]
    body["messages"][1]["content"][:3] = reversed(body["messages"][1]["content"][:3])
    assert arranged(orders, json.dumps(body).encode()) == "abc?"


def test_documents_are_reordered_in_responses_api_requests() -> None:
    orders = DocumentOrders()
    for names in ("abc", "cba"):
        body = json.loads(request(names, "?", instructions="Help."))
        body["input"] = body.pop("messages")
        found, order = arrange(orders, json.dumps(body).encode()) or (b"", [])
        assert "".join(part["text"] for part in json.loads(found)["input"][1]["content"]) == "abc?"
    assert order == [2, 1, 0]


def test_reordering_neither_adds_nor_drops_documents(rng: random.Random) -> None:
    orders = DocumentOrders()
    for _ in range(300):
        names = "".join(rng.sample("abcdefghijkl", rng.randint(1, 8)))
        assert sorted(arranged(orders, request(names, "?"))) == sorted(f"{names}?")
    long = request("".join(map(chr, range(200, 260))), "?")
    assert len(arranged(orders, long)) == 61


def test_document_ordering_handles_long_conversations() -> None:
    orders, talk = DocumentOrders(), json.loads(request("ab", "?"))
    talk["messages"] += [{"role": "user", "content": str(number)} for number in range(5000)]
    body = json.dumps(talk).encode()
    assert arranged(orders, body) == arranged(orders, body) == "ab?"

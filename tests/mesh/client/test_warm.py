"""``kvmesh warm``: an engine prefills each document once, ahead of time, at a lower priority than other requests."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import threading
import time
import tracemalloc
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

import kvmesh
from kvmesh import aio
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.client import warm as warming
from kvmesh.client.mesh import Mesh
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.prompts.body import PATHS
from tests.mesh.cli.fakes import Cli
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE
from tests.support.engine import StubEngine, tokens_of
from tests.support.waiting import wait_until


class TokenCountingEngine(StubEngine):
    """A stub engine that responds with the prompt's token count, and can report that it is busy."""

    def __init__(self) -> None:
        super().__init__("m")
        self.waiting = 0
        self.refuses = ""
        """The engine rejects prompts that contain this text."""

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/metrics":
            text = (
                f'vllm:num_requests_running{{engine="0"}} 1.0\nvllm:num_requests_waiting{{engine="0"}} {self.waiting}.0'
            )
            return web.Response(text=text)
        document = self.asked[-1][1]
        if document.get("messages") == ["text"]:
            return web.json_response({"error": {"message": "a message is an object"}}, status=400)
        prompts = document.get("prompt", [])
        tokens = tokens_of({"prompt": "".join(prompts)} if len(prompts) == 2 else document)
        if self.refuses and self.refuses.encode() in bytes(tokens):
            return web.json_response({"error": {"message": "it is too long"}}, status=400)
        return web.json_response({"usage": {"prompt_tokens": len(tokens)}})

    def requests(self) -> list[dict[str, Any]]:
        return [document for path, document, _ in self.asked if path in PATHS]


@pytest.fixture(autouse=True)
def no_settling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warming, "WARM_SETTLE_S", 0.0)


@pytest.fixture
def engine(agents: LocalAgents) -> Iterator[TokenCountingEngine]:
    engine = TokenCountingEngine()
    agents.run(engine.__aenter__())
    yield engine
    agents.run(engine.stop())


@pytest.fixture
def mesh(agents: LocalAgents) -> Mesh:
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"m": SPACE})
    return mesh


def stored(mesh: Mesh, engine: TokenCountingEngine, first: int = 0, space: kvmesh.Namespace = SPACE) -> None:
    """Store the chunks that an engine with the connector would have stored."""
    for document in engine.requests()[first:]:
        mesh.put(space, dict.fromkeys(space.chain(tokens_of(document)), lambda view: view.zero_()))


def connect(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the stub engine store and retain each prompt, as an engine with the connector does."""
    ask = warming.Engine.ask

    def storing(self: warming.Engine, path: str, body: Any = None, **more: Any) -> bytes:
        if path.endswith("completions"):
            chain = SPACE.chain(tokens_of(body))
            mesh.put(SPACE, dict.fromkeys(chain, lambda _: None))
            mesh.keep(chain, body["kv_transfer_params"]["kvmesh"].get("keep_s"), until_used=False)
        return ask(self, path, body, **more)

    monkeypatch.setattr(warming.Engine, "ask", storing)
    monkeypatch.setattr(warming, "WARM_AT_ONCE_MAX", 1)


def join_requests() -> None:
    """Wait for the threads that send requests to an engine."""
    for thread in threading.enumerate():
        if thread.name == "kvmesh-warm":
            thread.join(10)


def texts(count: int) -> dict[str, str]:
    return {f"{number}.txt": f"document {number} " + "x" * 40 for number in range(count)}


def test_warm_skips_already_computed_documents(mesh: Mesh, engine: TokenCountingEngine) -> None:
    done = mesh.warm(engine.url, texts(3), system="You help.", keep_s=60)
    sizes = [len(tokens_of(document)) for document in engine.requests()]
    assert (done.computed, done.skipped, done.failed, done.tokens) == (3, 0, {}, sum(sizes))
    assert done.size_bytes == sum(size // SPACE.chunk_tokens for size in sizes) * SPACE.chunk_bytes
    first = next(request for request in engine.requests() if "document 0" in json.dumps(request))
    assert first["messages"][0] == {"role": "system", "content": "You help."}
    assert (first["model"], first["max_tokens"]) == ("m", 1)
    assert first["kv_transfer_params"] == {
        "kvmesh": {"keep_s": 60, "label": "0.txt", "until_used": False},
        "kvmesh_warm": True,
    }
    stored(mesh, engine)
    again = mesh.warm(engine.url, texts(5), system="You help.")
    assert (again.computed, again.skipped) == (2, 3)


def test_warm_retains_and_labels_cached_documents(mesh: Mesh, engine: TokenCountingEngine) -> None:
    mesh.warm(engine.url, texts(1))
    stored(mesh, engine)
    assert mesh.stats()["store"]["kept_chunks"] == 0
    again = mesh.warm(engine.url, texts(1), keep_s=60, label="handbook")
    assert (again.skipped, again.computed) == (1, 0)
    hint = engine.requests()[-1]["kv_transfer_params"]["kvmesh"]
    assert (hint["keep_s"], hint["label"]) == (60, "handbook"), "the engine knows the chunks of all its workers"
    assert mesh.warm(engine.url, texts(1), label="page").skipped == 1
    assert len(engine.requests()) == 2
    assert mesh.inspect(label="page")["chunks"]


def test_warm_with_retention_resends_document_cached_only_on_a_peer(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mesh, "locate", lambda chain: {"holders": [{"node": "b", "run_chunks": len(chain)}]})
    assert mesh.warm(engine.url, texts(1)).skipped == 1
    assert not engine.requests()
    done = mesh.warm(engine.url, texts(1), keep_s=60)
    assert (done.computed, done.skipped, done.tokens, len(engine.requests())) == (0, 1, 0, 1)


@pytest.mark.parametrize("tells_url", [False, True])
def test_warm_recomputes_documents_for_new_model_revision_while_old_one_runs(
    mesh: Mesh, engine: TokenCountingEngine, agents: LocalAgents, tells_url: bool
) -> None:
    mesh.warm(engine.url, texts(2))
    stored(mesh, engine)
    new, loads = replace(SPACE, revision="new"), agents.entered["a"].engines
    url = engine.url if tells_url else ""
    agents.do(
        lambda: loads.tell(
            ProcessId(1, "id"),
            time.monotonic(),
            serves={"m": namespace_to_json(new).decode()},
            url=url,
            serves_all=True,
        )
    )
    mesh.tell_load(0, serves={"m": SPACE})  # the old engine reports last
    assert mesh.warm(engine.url, texts(2)).computed == 2
    stored(mesh, engine, space=new)
    assert mesh.warm(engine.url, texts(2)).skipped == (2 if tells_url else 0)


def test_warm_skips_no_document_for_hybrid_model(mesh: Mesh, engine: TokenCountingEngine) -> None:
    """A hybrid model's attention layers may have all chunks of a document, with no recurrent state at its end."""
    mesh.tell_load(0, serves={"m": SPACE}, serves_all=False)
    mesh.warm(engine.url, texts(1))
    stored(mesh, engine)
    assert mesh.warm(engine.url, texts(1)).computed == 1


def test_a_document_is_skipped_only_if_all_shards_are_cached(mesh: Mesh, engine: TokenCountingEngine) -> None:
    shards = [replace(SPACE, shard=(rank, 2), tensors={}) for rank in range(2)]
    mesh.tell_load(0, serves={"m": shards[0]})
    for space in shards:
        assert mesh.warm(engine.url, texts(1)).computed == 1
        stored(mesh, engine, space=space)
    assert mesh.warm(engine.url, texts(1)).skipped == 1


def test_system_prompt_file_is_sent_verbatim(
    mesh: Mesh,
    engine: TokenCountingEngine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (file := tmp_path / "a.txt").write_bytes(b" You help.\r\n\n")
    assert (
        Cli(capsys, monkeypatch)("warm", "--engine", engine.url, "--agent", mesh.socket, "--system", file, file).code
        == 0
    )
    assert engine.requests()[0]["messages"][0]["content"] == " You help.\r\n\n"


def test_conversation_is_warmed_with_its_system_prompt_and_tools(
    mesh: Mesh, engine: TokenCountingEngine, tmp_path: Path, cli: Cli
) -> None:
    record = {"system": "You help.", "tools": '[{"name": "weigh"}]', "conversations": [{"from": "human", "value": "a"}]}
    (tmp_path / "chats.jsonl").write_text(json.dumps(record))

    assert cli("warm", "--engine", engine.url, "--agent", mesh.socket, tmp_path / "chats.jsonl").code == 0
    (request,) = engine.requests()
    assert request["messages"][0] == {"role": "system", "content": "You help."}
    assert request["tools"] == [{"type": "function", "function": {"name": "weigh"}}]


@pytest.mark.parametrize("name", ["log.jsonl", "log", "log.gz"])
def test_warm_command_does_not_hold_its_log_in_memory(
    mesh: Mesh,
    engine: TokenCountingEngine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    name: str,
) -> None:
    line = json.dumps({"body": {"prompt": "a"}, "note": "x" * 200_000}) + "\n"
    unsent = json.dumps({"model": "m", "input": "x" * 200_000, "previous_response_id": "r"}) + "\n"
    data = (line + unsent * 40 + line).encode()
    (tmp_path / name).write_bytes(gzip.compress(data, 1) if name.endswith(".gz") else data)
    (tmp_path / "a.txt").write_text("a")
    warm = partial(Cli(capsys, monkeypatch), "warm", "--engine", engine.url, "--agent", mesh.socket, "--json")
    warm(tmp_path / "a.txt")  # for its imports

    tracemalloc.start()
    try:
        done = json.loads(warm(tmp_path / name).out)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert (done["documents"], done["computed"], len(done["failed"])) == (42, 2, 40)
    assert peak_bytes < len(data) / 4


def test_warm_command_reports_actually_retained_chunks(
    agents: LocalAgents,
    engine: TokenCountingEngine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    agents.start("a", keep_share=10 * SPACE.chunk_bytes / (16 << 20))
    mesh, cli = agents.mesh("a"), Cli(capsys, monkeypatch)
    connect(mesh, monkeypatch)
    for name, text in texts(12).items():
        (tmp_path / name).write_text(text)
    command = ("warm", "--engine", engine.url, "--agent", mesh.socket, "--keep", "24h")
    ran = cli(*command, tmp_path / "0.txt")
    assert (ran.code, "retained" in ran.out, "cannot verify that 1 document" in ran.err) == (0, False, True)
    mesh.tell_load(0, serves={"m": SPACE})
    ran, chunks = cli(*command, tmp_path / "0.txt"), mesh.stats()["store"]["kept_chunks"]
    assert (ran.code, ran.err, ran.out.splitlines()[-1]) == (0, "", f"{chunks} of {chunks} chunks retained")
    ran = cli(*command, "--json", *tmp_path.glob("*.txt"))
    done = json.loads(ran.out)
    assert (ran.code, done["unverified"]) == (1, 0)
    assert 0 < done["kept_chunks"] == mesh.stats()["store"]["kept_chunks"] < done["asked_chunks"]


def test_warm_counts_chunks_that_are_retained_after_the_engine_responds(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = mesh.count_retained

    def late(chain: Sequence[bytes], **more: Any) -> int:
        found = count(chain, **more)
        stored(mesh, engine)
        mesh.keep(chain, 60)
        return found

    monkeypatch.setattr(mesh, "count_retained", late)
    monkeypatch.setattr(warming, "WARM_SETTLE_S", 30.0)
    monkeypatch.setattr(warming, "WARM_POLL_S", 0.0)
    done = mesh.warm(engine.url, texts(1), keep_s=60)
    assert done.kept_chunks == done.asked_chunks > 0


def test_warm_handles_edge_case_requests_from_a_request_log(mesh: Mesh, engine: TokenCountingEngine) -> None:
    own = [{"role": "system", "content": "Mine."}, {"role": "user", "content": "x" * 50}]
    requests = {
        "cut": {"messages": [{"role": "user", "content": "half an emoji \ud800"}]},
        "negative": {"prompt": [5, -1] * 20},
        "no message": {"messages": ["text"]},
        "own": {"messages": own, "logprobs": True, "top_logprobs": 5},
        "two": {"prompt": ["a" * 50, "b" * 50]},
    }
    done = mesh.warm(engine.url, requests, system="You help.")
    assert (done.computed, sorted(done.failed)) == (2, ["cut", "negative", "no message"])
    [first] = [request for request in engine.requests() if len(request.get("messages", ())) == 2]
    assert (first["messages"], "top_logprobs" in first) == (own, False)
    mesh.put(SPACE, dict.fromkeys(SPACE.chain(tokens_of({"prompt": "a" * 50})), lambda view: view.zero_()))
    assert mesh.warm(engine.url, {"two": requests["two"]}).computed == 1, "the second of them is not there"


def test_warm_accepts_non_utf8_file_names(mesh: Mesh, engine: TokenCountingEngine) -> None:
    documents = {os.fsdecode(b"M\xfcnchen.txt"): "document " + "x" * 40}
    done = mesh.warm(engine.url, documents)
    assert (done.computed, done.failed) == (1, {})
    stored(mesh, engine)
    assert mesh.warm(engine.url, documents).skipped == 1
    assert mesh.inspect(label="M?nchen.txt")["chunks"]


def test_interrupted_warm_does_not_wait_for_engine(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, ask = threading.Event(), warming.Engine.ask

    def slow(self: warming.Engine, path: str, *arguments: Any, **more: Any) -> bytes:
        if path == "/v1/chat/completions":
            assert answers.wait(60)
        return ask(self, path, *arguments, **more)

    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(warming.Engine, "ask", slow)
    with pytest.raises(KeyboardInterrupt):
        mesh.warm(engine.url, texts(1), on_change=interrupt)
    assert not answers.is_set()
    answers.set()
    join_requests()


@pytest.mark.parametrize("engine_is", ["busy", "slow"])
def test_closing_asyncio_client_does_not_wait_for_cancelled_warm(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch, engine_is: str
) -> None:
    engine.waiting, go_on, ask = int(engine_is == "busy"), threading.Event(), warming.Engine.ask

    def slow(self: warming.Engine, path: str, *arguments: Any, **more: Any) -> bytes:
        if path in PATHS:
            go_on.wait(20)
        return ask(self, path, *arguments, **more)

    monkeypatch.setattr(warming.Engine, "ask", slow)

    async def use() -> None:
        async with await aio.connect(mesh.socket) as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.warm(engine.url, texts(1)), 0.2)

    began = time.monotonic()
    try:
        asyncio.run(asyncio.wait_for(use(), 10))
        assert time.monotonic() - began < 5
    finally:
        engine.waiting = 0
        go_on.set()
        join_requests()


def test_warm_recomputes_chunks_held_only_on_gpu(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other nodes cannot read a chunk from GPU memory, and the engine may evict it at any time."""

    def locate(chain: Sequence[bytes]) -> dict[str, Any]:
        holder = {"node": "a", "run_chunks": len(chain), "tier": "gpu", "shared_chunks": len(chain) - 1}
        return {"chunks": len(chain), "holders": [holder]}

    monkeypatch.setattr(mesh, "locate", locate)
    done = mesh.warm(engine.url, texts(2))
    assert (done.computed, done.skipped) == (2, 0)


def test_failed_document_does_not_stop_warming(mesh: Mesh, engine: TokenCountingEngine) -> None:
    engine.refuses = "document 1 "
    done = mesh.warm(engine.url, {**texts(3), "odd": {"input_ids": [1]}})
    assert done.computed == 2
    assert done.failed == {
        "1.txt": "the engine rejected the request (400): it is too long",
        "odd": "it has neither messages nor a prompt",
    }


def test_warm_waits_for_engine_queue_to_empty(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(warming, "WARM_POLL_S", 0.01)
    engine.waiting = 2
    thread = threading.Thread(target=mesh.warm, args=(engine.url, texts(2)))
    thread.start()
    wait_until(lambda: engine.paths().count("/metrics") > 3, 10, "it looks at the queue")
    assert not engine.requests()
    engine.waiting = 0
    thread.join()
    assert len(engine.requests()) == 2


def test_long_documents_are_sent_one_by_one(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(warming, "WARM_TOKENS_AT_ONCE", 100)
    running, most, lock, ask = 0, 0, threading.Lock(), warming.Engine.ask

    def counted(self: warming.Engine, path: str, *arguments: Any, **more: Any) -> bytes:
        nonlocal running, most
        with lock:
            running += path == "/v1/chat/completions"
            most = max(most, running)
        try:
            return ask(self, path, *arguments, **more)
        finally:
            with lock:
                running -= path == "/v1/chat/completions"

    monkeypatch.setattr(warming.Engine, "ask", counted)
    assert mesh.warm(engine.url, texts(4)).computed == 4
    assert most == 1


def test_warm_reports_unreachable_engine(mesh: Mesh, engine: TokenCountingEngine, agents: LocalAgents) -> None:
    agents.run(engine.stop())
    with pytest.raises(kvmesh.UnreachableError, match=r"the engine at http://.* does not respond"):
        mesh.warm(engine.url, texts(1))


def test_warm_command_prefills_files_and_reports_bad_input(
    mesh: Mesh,
    engine: TokenCountingEngine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine.key, key = "secret", {"KVMESH_ENGINE_API_KEY": "secret"}
    (tmp_path / "a.txt").write_text("x" * 50, encoding="utf-16")
    request = {"messages": [{"role": "user", "content": "y" * 50}], "stream": True}
    lines = [request, {"custom_id": "1", "body": {"prompt": "z" * 50}}]
    (tmp_path / "log.jsonl").write_text("\n".join(map(json.dumps, lines)) + "\n\n")
    command = ("warm", "--engine", f"{engine.url}/v1", "--agent", mesh.socket, "--keep", "24h")
    cli = Cli(capsys, monkeypatch)
    connect(mesh, monkeypatch)
    assert "Unauthorized" in cli(*command, tmp_path / "a.txt").err
    ran = cli(*command, tmp_path / "a.txt", tmp_path / "log.jsonl", env=key)
    assert (ran.code, ran.err) == (0, "")
    assert ran.out.startswith("3 documents prefilled: ")
    assert "; 0 already cached\n" in ran.out
    assert all(request["kv_transfer_params"]["kvmesh"]["keep_s"] == 86_400 for request in engine.requests())
    assert not any("stream" in request for request in engine.requests())
    stored(mesh, engine)
    document = json.loads(cli(*command, tmp_path / "a.txt", "--json", env=key).out)
    assert (document["documents"], document["skipped"]) == (1, 1)
    (tmp_path / "log.jsonl").write_text('{"messages": []}\nno\n')
    assert f"{tmp_path}/log.jsonl, line 2: invalid JSON" in cli(*command, tmp_path / "log.jsonl").err
    assert "cannot read FILE" in cli(*command, tmp_path / "none").err
    (tmp_path / "empty").write_text(" \n")
    assert "empty is empty" in cli(*command, tmp_path / "empty").err
    line = json.dumps({"prompt": "a line\u2028of text\x85" * 9}, ensure_ascii=False)
    (tmp_path / "log.jsonl").write_text(line)
    assert cli(*command, tmp_path / "log.jsonl", env=key).out.startswith("1 document prefilled: ")
    assert "label is" in cli(*command, tmp_path / "a.txt", "--label", "x" * 101, env=key).err
    assert "keep_s is" in cli(*command, tmp_path / "a.txt", "--keep", "9999d", env=key).err


@pytest.mark.parametrize(
    ("answer", "says"),
    [("<html>", "is not an engine"), ('{"data": []}', "serves no model"), ("[]", "is not an engine")],
)
def test_warm_rejects_url_without_usable_engine(
    mesh: Mesh, engine: TokenCountingEngine, monkeypatch: pytest.MonkeyPatch, answer: str, says: str
) -> None:
    monkeypatch.setattr(warming.Engine, "ask", lambda *_given, **_more: answer.encode())
    with pytest.raises(kvmesh.CallerError, match=says):
        mesh.warm(engine.url, texts(1))


def test_warm_sends_nothing_to_sleeping_engine(mesh: Mesh, engine: TokenCountingEngine) -> None:
    engine.sleeps = "/is_paused"
    with pytest.raises(kvmesh.KVMeshError, match="sleeps or is paused"):
        mesh.warm(engine.url, {"a": "text"})
    assert not engine.requests()


def test_model_argument_overrides_only_models_the_engine_does_not_serve(
    mesh: Mesh, engine: TokenCountingEngine
) -> None:
    engine.models = ["m", "adapter"]
    mesh.warm(engine.url, {name: {"model": name, "prompt": name} for name in ("hosted", "adapter")}, model="m")
    assert {request["prompt"]: request["model"] for request in engine.requests()} == {
        "hosted": "m",
        "adapter": "adapter",
    }

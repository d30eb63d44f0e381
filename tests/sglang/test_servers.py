"""Two real SGLang servers share KV cache through two agents. A third, without kvmesh, gives the reference outputs."""

import json
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from kvmesh.client.controller_client import ControllerClient
from kvmesh.keys.prompts import prompt_chain
from kvmesh.node.scoring.loads import LOAD_FRESH_S
from kvmesh.prompts.body import CHAT, COMPLETIONS, PATHS, RESPONSES
from tests.sglang.servers import PAGE, SGLang, save_model, text, words
from tests.support.odd_bodies import forms_that_both_serve, post
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until
from tests.vllm.routed import Recorder, found_share

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the servers outlive each test, and agents connect through the proxies at any time."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sglang")
    model, servers = save_model(folder / "model", 0), {}
    with ProxiedAgents(folder) as proxied:

        def start(name, flags=()):
            socket = proxied.nodes[name].process.socket if name in proxied.nodes else None
            servers[name] = SGLang(name, folder, model, socket, flags)
            return servers[name]

        try:
            proxied.agents("ab", memory="256MiB")
            for server in [start("a"), start("b"), start("plain")]:
                server.wait_ready()
            router = proxied.cluster.router(
                "r", join=[proxied.nodes["b"].process.gossip_address], flags=["--port", "0"]
            )
            made = SimpleNamespace(proxied=proxied, folder=folder, start=start, servers=servers, **servers)
            made.router = f"http://{router.ready['proxy_address']}"
            made.router_address = router.address
            wait_until_sharing(made)
            yield made
        finally:
            for server in servers.values():
                server.stop()
    assert not [server.name for server in servers.values() if "internal error" in server.log]


def wait_until_sharing(lab):
    """Wait until each server loads from the other. That takes long: SGLang's first lookup compiles its hash
    function."""

    def shares(source, target):
        prompt = text(400)
        source.ask(prompt, 1)
        try:
            wait_saved(lab, target.name, prompt, timeout_s=3)
        except AssertionError:
            return False
        return target.ask(prompt, 1).cached == 384

    for source, target in ((lab.a, lab.b), (lab.b, lab.a)):
        wait_until(lambda source=source, target=target: shares(source, target), 240, "the servers share")


def found(lab, node, prompt, salt=""):
    """How many tokens of a prompt a node can load, in the namespace that its engine reports."""
    mesh = lab.proxied.nodes[node].mesh
    spaces = mesh.models()
    return mesh.lookup(*prompt_chain(spaces["m"], prompt, salt)).chunks * PAGE if spaces else 0


def wait_saved(lab, node, prompt, salt="", timeout_s=20):
    wait_until(lambda: found(lab, node, prompt, salt) == len(prompt) // PAGE * PAGE, timeout_s, f"{node} finds it")


def check(lab, server, prompt, cached, **more):
    answer, right = server.ask(prompt, **more), lab.plain.ask(prompt)
    assert (answer.tokens, answer.cached) == (right.tokens, cached)
    assert answer.logprobs == pytest.approx(right.logprobs, abs=1e-3)


def kvmesh(lab, node, *arguments):
    done = lab.proxied.cluster.command(*arguments, "--agent", str(lab.proxied.nodes[node].process.socket), "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def queue_s(lab, node):
    mesh = lab.proxied.nodes["b"].mesh
    costs = mesh.route(*prompt_chain(mesh.models()["m"], text(64)), tokens=64, will_send=False)["candidates"]
    return next(cost["queue_s"] for cost in costs if cost["node"] == node)


def chat(lab, messages, **more):
    """Send a chat request through the router. Returns the chosen node, the cached tokens and the response."""
    body = {"model": "m", "messages": messages, "max_tokens": 4, "temperature": 0, **more}
    request = urllib.request.Request(
        f"{lab.router}/v1/chat/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=120) as response:
        answer = json.load(response)
        cached = (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        return response.headers["x-kvmesh-node"], cached, answer["choices"][0]["message"]["content"] or ""


@pytest.mark.parametrize(("tokens", "cached"), [(250, 0), (300, 256), (1000, 960), (1024, 960)])
def test_prompt_loaded_from_a_peer_gives_the_reference_output(lab, tokens, cached):
    """SGLang loads from storage only if at least 256 tokens hit, and always computes the prompt's last token."""
    check(lab, lab.a, prompt := text(tokens), 0)
    wait_saved(lab, "b", prompt)
    check(lab, lab.b, prompt, cached)


def test_next_turn_loads_the_kv_cache_of_the_previous_response(lab):
    prompt = text(300)
    turn = [*prompt, *lab.a.ask(prompt, 100).tokens]
    wait_saved(lab, "b", turn)
    check(lab, lab.b, turn + text(20), 384)


def test_cached_prompt_hits_only_with_the_same_cache_salt(lab):
    lab.a.ask(prompt := text(400), cache_salt="é")
    wait_saved(lab, "b", prompt, "é")
    check(lab, lab.b, prompt, 0, cache_salt="y")
    check(lab, lab.b, prompt, 0)
    check(lab, lab.b, prompt, 384, cache_salt="é")


def test_purge_of_a_salt_leaves_nothing_of_it_to_load(lab):
    prompt = text(1000)
    for salt in ("acme", "other"):
        turn = [*prompt, *lab.a.ask(prompt, 100, cache_salt=salt).tokens]
        wait_saved(lab, "b", turn, salt)
    lab.a.flush()

    assert kvmesh(lab, "b", "purge", "--salt", "acme", "--yes")["chunks"] == len(turn) // PAGE
    check(lab, lab.b, prompt, 0, cache_salt="acme")
    check(lab, lab.b, prompt, 960, cache_salt="other")


def test_top_and_explain_count_each_request_once(lab, tmp_path):
    def top():
        return kvmesh(lab, "b", "top")

    lab.a.ask(prompt := text(1000))
    wait_saved(lab, "b", prompt)
    (tmp_path / "t.json").write_text(json.dumps(prompt))
    assert kvmesh(lab, "b", "explain", "--tokens", str(tmp_path / "t.json"))["found"] == 15
    before = len(lab.proxied.nodes["b"].mesh.last_gets(1000)["gets"])
    assert [lab.b.ask(prompt).cached for _ in range(2)] == [960, 960]
    rows = wait_until(
        lambda: (got := lab.proxied.nodes["b"].mesh.last_gets(1000)["gets"])[before + 1 :] and got, 10, ""
    )
    assert len(rows) == before + 2
    sources = [row["prompt_tokens"] for row in rows if row["kind"] == "request"][:2]
    assert [(tokens["engine"], tokens["peer"], tokens["computed"]) for tokens in sources] == [
        (960, 0, 40),
        (0, 960, 40),
    ]
    wait_until(lambda: sum(node["saved_prefill_s"] for node in top()["nodes"]) > 0, 10, "top shows time saved")


@pytest.mark.parametrize("more", [{}, {"cache_salt": "x"}], ids=["plain", "salted"])
def test_router_keeps_all_turns_of_a_chat_on_one_node(lab, more):
    """The turns are short: for a long one, the router would prefer a faster engine, since this cache is cheap to
    fetch."""
    for _ in range(3):
        messages, nodes = [{"role": "user", "content": words(1536)}], set()
        for turn in range(3):
            node, cached, answer = chat(lab, messages, **more)
            nodes.add(node)
            assert cached >= 1536 * bool(turn)
            messages += [{"role": "assistant", "content": answer}, {"role": "user", "content": words(2)}]
            tokens = lab.a.call("/tokenize", model="m", messages=messages[:1])["tokens"][:1536]
            for name in "ab":
                wait_saved(lab, name, tokens, more.get("cache_salt", ""))
                wait_until(lambda name=name: not queue_s(lab, name), 10, "it is idle")
            time.sleep(2 * LOAD_FRESH_S)  # the router polls the engines' load every LOAD_FRESH_S
        assert len(nodes) == 1


def test_router_reads_each_body_that_sglang_accepts(lab):
    document = {"model": "m", "messages": [{"role": "user", "content": words(300)}], "max_tokens": 1}
    accepted = forms_that_both_serve(lab.plain.url + CHAT, lab.router + CHAT, document)
    assert {"plain", "identity", "too many lists"} <= set(accepted)

    batch = {"model": "m", "prompt": [words(300), words(300)], "cache_salt": ["x", "y"], "max_tokens": 1}
    status, headers, _ = post(lab.router + COMPLETIONS, json.dumps(batch))
    assert (status, headers["x-kvmesh-reason"]) == (200, "load only; no namespace")


def conversation(path, model):
    """Four turns of 600 tokens each."""
    messages = [{"role": "user", "content": words(1200)}]
    for _ in range(4):
        prompt = {
            RESPONSES: {"input": messages},
            COMPLETIONS: {"prompt": " ".join(message["content"] for message in messages)},
        }
        limit = {"max_output_tokens" if path == RESPONSES else "max_tokens": 8}
        yield {"model": model, **limit, **prompt.get(path, {"messages": messages})}
        messages = [*messages, {"role": "assistant", "content": words(4)}, {"role": "user", "content": words(600)}]


@pytest.mark.parametrize(
    ("path", "model"),
    [(path, model) for path in PATHS for model in ("m", "default") if path != RESPONSES or model == "m"],
)
def test_later_turns_are_routed_by_the_keys_that_the_engine_reports(lab, path, model):
    """SGLang itself refuses an unknown name in ``/v1/responses`` (``openai/serving_responses.py``)."""

    def stats():
        with ControllerClient(lab.router_address) as client:
            return client.stats()["router"]

    before = stats()
    with Recorder(lab.router.removeprefix("http://")) as front:
        turns = front.send(path, conversation(path, model))

    wait_until(lambda: stats()["checks"]["confirmed"] == before["checks"]["confirmed"] + 4, 20, "all are confirmed")
    assert stats()["prompts_read_by"]["history"] == before["prompts_read_by"]["history"] + 3
    if path == CHAT:
        assert found_share(turns, PAGE) >= 0.95


def test_a_busy_engine_gets_fewer_requests(lab):
    """The backlog comes from clients that bypass the router, so only the engine's own load reports reveal it."""
    with ThreadPoolExecutor(16) as pool:
        backlog = [pool.submit(lab.a.ask, text(2000), 1) for _ in range(16)]
        wait_until(lambda: queue_s(lab, "a") > 1, 30, "a reports its queue")
        time.sleep(2 * LOAD_FRESH_S)
        nodes = [chat(lab, [{"role": "user", "content": words(100)}])[0] for _ in range(6)]
        assert not all(future.done() for future in backlog)
    assert nodes.count("b") >= 5
    wait_until(lambda: queue_s(lab, "a") == 0, 30, "a reports that it is idle")


def test_warm_command_skips_cached_documents_but_still_retains_them(lab, tmp_path):
    (tmp_path / "doc.txt").write_text(words(700))
    warm = ["warm", str(tmp_path / "doc.txt"), "--engine"]
    done = kvmesh(lab, "a", *warm, lab.a.url, "--keep", "10m")
    assert (done["computed"], done["asked_chunks"], done["kept_chunks"]) == (1, 10, 10)
    wait_until(lambda: kvmesh(lab, "b", *warm, lab.b.url)["skipped"] == 1, 20, "b skips it")
    done = kvmesh(lab, "b", *warm, lab.b.url, "--keep", "10m")
    assert (done["computed"], done["kept_chunks"]) == (0, 10)


def test_agent_hang_or_crash_fails_no_request_and_prefixes_are_saved_again(lab):
    agent, front, away = lab.proxied.nodes["a"].process, text(512), text(600)
    lab.a.ask(front + text(10))
    wait_saved(lab, "b", front)
    logged = len(lab.a.log)
    for fault in (agent.pause, agent.kill):
        fault()
        for _ in range(3):
            check(lab, lab.a, text(400), 0)
    check(lab, lab.a, away, 0)
    log = lab.a.log[logged:]
    assert (log.count("kvmesh shares nothing"), log.count("pages failed")) == (1, 0)

    lab.proxied.start("a", memory="256MiB")
    wait_until(lambda: lab.proxied.nodes["a"].mesh.models(), 20, "the engine has reconnected")
    wait_until(lambda: not found(lab, "b", front), 30, "b knows that the prefix is lost")
    for prompt, cached in ((front + text(400), 896), (away, 576)):
        lab.a.ask(prompt)
        wait_saved(lab, "b", prompt)
        check(lab, lab.b, prompt, cached)


def test_storage_clear_survives_a_restart_and_hides_pages_without_deleting_them(lab):
    lab.a.ask(prompt := text(400))
    wait_saved(lab, "b", prompt)
    lab.b.flush()
    check(lab, lab.b, prompt, 384)
    lab.b.call("/hicache/storage-backend/clear")
    lab.b.stop()
    lab.b = lab.start("b")
    lab.b.wait_ready()
    lab.a.flush()
    check(lab, lab.a, prompt, 384)
    lab.a.call("/hicache/storage-backend/clear")
    wait_until_sharing(lab)  # each server's storage was cleared once, so they share again
    check(lab, lab.b, prompt, 0)


def test_after_a_weight_update_old_pages_are_not_used(lab):
    lab.a.ask(prompt := text(400))
    wait_saved(lab, "b", prompt)
    check(lab, lab.b, prompt, 384)
    other = str(save_model(lab.folder / "other", 1))
    for server in (lab.b, lab.plain):
        wait_until(lambda server=server: server.flush() is None, 20, "it is idle")
        assert server.call("/update_weights_from_disk", model_path=other)["success"]
    check(lab, lab.b, prompt, 0)
    assert lab.b.ask(prompt).tokens != lab.a.ask(prompt).tokens

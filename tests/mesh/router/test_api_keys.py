"""A client that the engines refuse gets nothing but health, and learns nothing of the cache or the nodes."""

import pytest

from kvmesh.router.http.refusal import NO_DETAILS
from tests.mesh.router.front_door import CHAT, COMPLETIONS, OpenlyListingEngine, RawEngine, RawSGLang, chat, run

KEY = "right"
SECRET = chat("private " * 600)
STRANGERS = pytest.mark.parametrize("key", ["", "wrong"])


def guarded(roles=("both", "both")):
    return [RawEngine(f"node-{number}", key=KEY, role=role) for number, role in enumerate(roles)]


def documents(names, model="m"):
    return chat([{"type": "text", "text": name, "order": "any"} for name in names], model)


def served(door):
    """The engines that have served a client."""
    return {engine.name for engine in door.engines if engine.got}


@STRANGERS
@pytest.mark.parametrize("roles", [("both", "both"), ("prefill", "decode")], ids=str)
@pytest.mark.parametrize("prefill_queue_tokens", [0, 10**6])
def test_right_and_wrong_guess_get_equal_responses(key, roles, prefill_queue_tokens):
    async def scene(door):
        assert "x-kvmesh-reason" in (await door.send(CHAT, SECRET, key=KEY)).headers
        door.engines[0].queue_tokens = prefill_queue_tokens
        await door.check_engines()
        door.prefetches.clear()
        door.lookups = 0

        door.held_chunks = {"node-0": 1000}
        right = await door.send(CHAT, SECRET, key=key)
        door.held_chunks = {}
        wrong = await door.send(CHAT, chat("another " * 600), key=key)

        assert right == wrong
        assert (right.status, right.own_headers, door.prefetches, door.lookups) == (401, {}, [], 0)

    run(scene, *guarded(roles), max_wait_s=10)


@STRANGERS
@pytest.mark.parametrize(
    "path",
    ["/invocations", "/generate", "/tokenize", "/score", "/x/../v1x/../score", "/v1/../score", "/health/../score"],
)
def test_path_that_engines_leave_open_needs_the_key_at_the_router(key, path):
    async def scene(door):
        door.held_chunks = {"node-0": 1000}
        body = SECRET | {"input_ids": list(range(600))}
        stranger = await door.send(path, body, key=key)
        assert (stranger.status, stranger.own_headers, served(door), door.lookups) == (401, {}, set(), 0)

        client = await door.send(path, body, key=KEY)  # the first use of this key
        assert (client.status, {client.headers["x-kvmesh-node"]}) == (200, served(door))
        assert await door.send(path, body, key=key) == stranger

    run(scene, *guarded())


@STRANGERS
@pytest.mark.parametrize(("method", "path"), [("OPTIONS", CHAT), ("OPTIONS", "/pause"), ("GET", "/health")])
def test_health_and_options_are_open_and_name_no_node(key, method, path):
    async def scene(door):
        for _ in range(2):
            response = await door.send(path, SECRET, key=key, method=method)
            assert (response.status, response.own_headers, door.lookups) == (200, {}, 0)

    run(scene, *guarded())


@STRANGERS
def test_websocket_is_no_options_request(key):
    async def scene(door):
        assert (await door.send("/stream", key=key, method="OPTIONS", upgrade="websocket")).status == 401

    run(scene, *guarded())


@STRANGERS
@pytest.mark.parametrize("control_all", [False, True])
@pytest.mark.parametrize("node", ["", "other", "node-1"])
@pytest.mark.parametrize("path", ["/metrics", "/pause", "/%70ause/", "/load_lora_adapter"])
def test_control_calls_need_the_key(key, path, node, control_all):
    async def scene(door):
        stranger = await door.send(path, b"{}", key=key, x_kvmesh_node=node)
        assert (stranger.status, served(door)) == (401, set())
        assert "node-" not in str(stranger)

        operator = await door.send(path, b"{}", key=KEY, x_kvmesh_node=node)  # the first use of this key
        assert "node-1" in str((operator.headers, operator.text.replace('"engine": "node-1"', "")))
        assert operator.status != 401

    run(scene, *guarded(), control_all=control_all)


@STRANGERS
@pytest.mark.parametrize("path", ["/invocations", "/pause"])
def test_engine_that_has_restarted_with_a_key_is_closed_before_its_next_health_check(key, path):
    async def scene(door):
        door.pool.all()[0].unreachable("it restarts")
        door.engines[0].key = KEY

        assert ((await door.send(path, SECRET, key=key)).status, served(door)) == (401, set())
        assert (await door.send(path, SECRET, key=KEY)).status == 200

    run(scene, RawEngine("node-0"))


@STRANGERS
@pytest.mark.parametrize("first_key", [KEY, ""])
def test_engine_that_lists_its_models_to_anyone_is_guarded_too(key, first_key):
    async def scene(door):
        await door.send(CHAT, documents("abc"), key=first_key)
        door.engines[0].got.clear()

        for path in ("/generate", "/tokenize", "/pause", CHAT):
            response = await door.send(path, documents("cab"), key=key)
            assert (response.status, response.own_headers, served(door)) == (401, {}, set())
            await door.send("/v1/models", key=key, method="GET")
            await door.check_engines()

        door.lookups = 0
        assert ((await door.send(CHAT, SECRET, key=key)).status, door.lookups) == (401, 0)
        assert (await door.send("/tokenize", SECRET, key=KEY)).status == 200

    run(scene, OpenlyListingEngine("node-0", key=KEY))


def test_first_request_of_a_key_is_routed_by_the_cache():
    async def scene(door):
        door.held_chunks = {"node-1": 1000}
        assert "chunks cached" in (await door.send(CHAT, SECRET, key=KEY)).reason

    run(scene, *guarded())


@pytest.mark.parametrize("path", ["/flush_cache", "/set_internal_state"])
def test_sglang_judges_its_admin_key_itself(path):
    async def scene(door):
        for key in ("", "wrong", KEY):
            assert ((await door.send(path, key=key)).status, served(door)) == (401, set())
        assert (await door.send(path, key=RawSGLang.admin_key)).status == 200

        for metrics in ("/metrics", "/%6detrics", "/metrics/all"):
            assert (await door.send(metrics, key="wrong", method="GET")).status == 401

    run(scene, RawSGLang("node-0", key=KEY))


def test_key_of_one_model_opens_no_other():
    async def scene(door):
        for _ in range(2):
            for name in "ab":
                assert (await door.send(CHAT, SECRET | {"model": name}, key=name)).headers["x-kvmesh-node"] == name
        door.engines[1].got.clear()
        door.held_chunks = {"b": 1000}
        door.lookups = 0

        for path in (CHAT, "/invocations"):
            assert (await door.send(path, SECRET | {"model": "b"}, key="a")).status == 401
        assert door.lookups == 0
        assert (await door.send("/pause", key="a", x_kvmesh_node="b")).status == 401
        for _ in range(8):  # a request that names no model goes to the key's own
            assert (await door.send("/generate", {"input_ids": list(range(600))}, key="a")).status == 200
        assert served(door) == {"a"}

        door.engines[0].got.clear()
        assert ((await door.send("/pause", key="a")).status, served(door)) == (401, set())
        assert (await door.send("/pause", key="a", x_kvmesh_node="a")).status == 200

    run(scene, RawEngine("a", "a", key="a"), RawEngine("b", "b", key="b"), control_all=True)


@STRANGERS
def test_open_model_beside_a_guarded_one_loses_nothing(key):
    async def scene(door):
        door.held_chunks = {"node-0": 1000}
        response = await door.send(COMPLETIONS, {"model": "open", "prompt": list(range(1600))}, key=key)
        assert (response.headers["x-kvmesh-node"], door.prefetches) == ("node-open", ["node-open"])

        assert (await door.send("/invocations", chat(model="open"), key=key)).status == 200
        assert (await door.send("/pause", key=key, x_kvmesh_node="node-open")).status == 200
        for _ in range(8):
            assert (await door.send("/tokenize", {"prompt": "no model"}, key=key)).status == 200
        assert served(door) == {"node-open"}

        await door.send(CHAT, documents("abc", "open"), key=key)
        assert (await door.send(CHAT, documents("cab", "open"), key=key)).headers["x-kvmesh-order"] == "1,2,0"

        await door.engines[-1].server.close()
        await door.check_engines()
        assert "node-open is down" in (await door.send(CHAT, chat(model="open"), key=key)).text

    run(scene, *guarded(), RawEngine("node-open", "open"))


@STRANGERS
def test_open_model_beside_a_guarded_one_sheds_load_for_its_prefill_engine(key):
    async def scene(door):
        door.engines[0].queue_tokens = 10**6
        await door.check_engines()

        response = await door.send(CHAT, SECRET | {"model": "open"}, key=key)
        assert (response.status, "every prefill engine" in response.text) == (429, True)

    engines = [RawEngine(role, "open", role=role) for role in ("prefill", "decode")]
    run(scene, *engines, *guarded(), max_wait_s=10)


@STRANGERS
@pytest.mark.parametrize("fault", ["busy", "down"])
def test_own_errors_give_their_cause_only_to_accepted_keys(key, fault):
    async def scene(door):
        await door.send(CHAT, SECRET, key=KEY)
        for engine in door.engines:
            engine.queue_tokens = 10**6 * (fault == "busy")
            if fault == "down":
                await engine.server.close()
        await door.check_engines()

        stranger = await door.send(CHAT, SECRET, key=key)
        client = await door.send(CHAT, SECRET, key=KEY)
        assert stranger.status == client.status == (429 if fault == "busy" else 503)
        assert (NO_DETAILS in stranger.text, "node-" in stranger.text, stranger.headers["retry-after"]) == (
            True,
            False,
            "5",
        )
        assert int(client.headers["retry-after"]) > 900 if fault == "busy" else "node-" in client.text

    run(scene, *guarded(), max_wait_s=10)


def test_error_about_the_request_itself_is_explained_to_anyone():
    async def scene(door):
        assert "exceeds" in (await door.send(CHAT, b" " * (2 << 20))).text

    run(scene, *guarded(), body_memory_bytes=1 << 20)


@STRANGERS
def test_only_accepted_requests_teach_or_see_the_order_of_documents(key):
    async def scene(door):
        await door.send(CHAT, documents("cba"), key=key)
        assert (await door.send(CHAT, documents("abc"), key=KEY)).headers["x-kvmesh-order"] == "0,1,2"
        assert (await door.send(CHAT, documents("cab"), key=KEY)).headers["x-kvmesh-order"] == "1,2,0"

        assert (await door.send("/tokenize", documents("cab"), key=key)).status == 401

    run(scene, *guarded())


def test_first_request_of_a_key_teaches_the_order_once_it_is_accepted():
    async def scene(door):
        await door.send(CHAT, documents("abc"), key=KEY)
        assert (await door.send(CHAT, documents("cab"), key=KEY)).headers["x-kvmesh-order"] == "1,2,0"

    run(scene, *guarded())


def test_key_that_was_revoked_is_forgotten_at_its_first_refusal():
    async def scene(door):
        await door.send(CHAT, SECRET, key=KEY)
        for engine in door.engines:
            engine.key = "new"
        door.lookups = 0

        await door.send(CHAT, SECRET, key=KEY, method="OPTIONS")
        assert door.lookups == 0
        assert not (await door.send(CHAT, SECRET, key=KEY)).own_headers
        assert (await door.send("/score", SECRET, key=KEY)).status == 401

    run(scene, *guarded())


def test_open_engine_beside_a_guarded_one_accepts_no_key():
    async def scene(door):
        assert (await door.send(CHAT, chat(model="open"), key="wrong")).headers["x-kvmesh-node"] == "node-open"
        assert "node-" not in (await door.send("/sleep", key="wrong")).text

    run(scene, *guarded(), RawEngine("node-open", "open"))


def test_engines_that_drop_their_key_show_the_nodes_to_all():
    async def scene(door):
        for engine in door.engines:
            engine.key = ""
        await door.check_engines()

        assert "node-1" in (await door.send("/sleep")).text

    run(scene, *guarded())

"""A client that the engines refuse learns nothing of the cache or the nodes. An accepted one gets all headers."""

import json

import pytest

from kvmesh.router.refusal import NO_DETAILS
from tests.mesh.router.front_door import CHAT, RawEngine, chat, run

KEY = "right"
SECRET = chat("private " * 600)
STRANGERS = pytest.mark.parametrize("key", ["", "wrong"])


def guarded(roles=("both", "both")):
    return [RawEngine(f"node-{number}", key=KEY, role=role) for number, role in enumerate(roles)]


def documents(names):
    return chat([{"type": "text", "text": name, "order": "any"} for name in names])


@STRANGERS
@pytest.mark.parametrize("roles", [("both", "both"), ("prefill", "decode")], ids=str)
@pytest.mark.parametrize("prefill_queue_tokens", [0, 10**6])
def test_right_and_wrong_guess_get_equal_responses(key, roles, prefill_queue_tokens):
    async def scene(door):
        assert "x-kvmesh-reason" in (await door.send(CHAT, SECRET, key=KEY)).headers
        door.engines[0].queue_tokens = prefill_queue_tokens
        await door.check_engines()
        door.prefetches.clear()

        door.held_chunks = {"node-0": 1000}
        right = await door.send(CHAT, SECRET, key=key)
        door.held_chunks = {}
        wrong = await door.send(CHAT, chat("another " * 600), key=key)

        assert right == wrong
        assert (right.status, right.own_headers, door.prefetches) == (401, {}, [])

    run(scene, *guarded(roles), max_wait_s=10)


@STRANGERS
@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "/tokenize"), ("POST", "/score"), ("OPTIONS", CHAT), ("GET", "/health"), ("POST", "/x/../v1x/../score")],
)
def test_path_that_engines_leave_open_names_no_node_and_accepts_no_key(key, method, path):
    async def scene(door):
        for _ in range(2):
            response = await door.send(path, SECRET, key=key, method=method)
            assert (response.status, response.own_headers) == (200, {})

        await door.send(CHAT, SECRET, key=KEY)
        assert "x-kvmesh-node" in (await door.send(path, SECRET, key=KEY, method=method)).headers

    run(scene, *guarded())


@STRANGERS
@pytest.mark.parametrize(
    ("path", "node"),
    [("/is_sleeping", ""), ("/metrics", ""), ("/sleep", ""), ("/sleep", "other"), ("/sleep", "node-1")],
)
def test_control_calls_name_no_node(key, path, node):
    async def scene(door):
        stranger = await door.send(path, key=key, x_kvmesh_node=node)
        assert "node-" not in str((stranger.headers, stranger.text.replace('"engine": "node-1"', "")))

        operator = await door.send(path, key=KEY, x_kvmesh_node=node)  # the first use of this key
        assert "node-1" in str((operator.headers, operator.text.replace('"engine": "node-1"', "")))
        assert stranger.status == operator.status

    run(scene, *guarded())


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

        for engine in door.engines:
            engine.got.clear()
        await door.send("/tokenize", documents("cab"), key=key)
        [body] = (body for engine in door.engines for body in engine.got)
        assert json.loads(body) == documents("cab")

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

        assert not (await door.send(CHAT, SECRET, key=KEY)).own_headers
        assert not (await door.send("/score", SECRET, key=KEY)).own_headers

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

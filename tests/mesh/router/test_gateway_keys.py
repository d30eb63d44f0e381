"""The endpoint picker before engines with an API key: it refuses nobody, and reveals nothing to a stranger."""

import json
from typing import NamedTuple

import aiohttp
import pytest

pytest.importorskip("grpc", reason="gateways need packages: make setup")

from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest

from kvmesh.router.gateway.exchange import ENDPOINT
from kvmesh.router.gateway.gateway import EndpointPicker
from tests.mesh.router.front_door import COMPLETIONS, RawEngine, run

KEY = "right"
PROMPT = {"model": "m", "prompt": list(range(1600)), "input_ids": list(range(1600))}
STRANGERS = pytest.mark.parametrize("key", ["", "wrong"])


class Seen(NamedTuple):
    """`is_from_engine`: the picker has let the request pass. `text`: the picker's headers, or its error."""

    status: int
    is_from_engine: bool
    text: str


def guarded():
    return [RawEngine(f"node-{number}", key=KEY) for number in range(2)]


def header_list(values):
    return {"headers": {"headers": [{"key": name, "raw_value": value.encode()} for name, value in values.items()]}}


def set_by(part):
    return {one.header.key: one.header.raw_value.decode() for one in part.response.header_mutation.set_headers}


async def through_gateway(door, path, *, key="", added_key=""):
    """Do what a gateway does, which may give the engine another key than the picker has seen."""
    headers = {":method": "POST", ":path": path, "x-client": "test"} | (
        {"authorization": f"Bearer {key}"} if key else {}
    )
    body = json.dumps(PROMPT).encode()
    answers = []
    status = 0

    async def messages():
        nonlocal status
        yield ProcessingRequest(request_headers=header_list(headers))
        yield ProcessingRequest(request_body={"body": body, "end_of_stream": True})

        url = f"http://{set_by(answers[0].request_headers)[ENDPOINT]}{path}"
        sent = {"x-client": "test", "Authorization": f"Bearer {added_key or key}"}
        async with aiohttp.request("POST", url, data=body, headers=sent) as response:
            status = response.status
        yield ProcessingRequest(response_headers=header_list({":status": str(status)}))

    async for answer in EndpointPicker(door.proxy).process(messages(), None):
        answers.append(answer)  # noqa: PERF401 - `messages` reads the list meanwhile

    last = answers[-1]
    if last.HasField("immediate_response"):
        return Seen(last.immediate_response.status.code, False, last.immediate_response.body.decode())
    return Seen(status, True, " ".join(set_by(last.response_headers).values()))


@STRANGERS
@pytest.mark.parametrize(("path", "status"), [(COMPLETIONS, 401), ("/tokenize", 200)])
def test_stranger_reaches_an_engine_but_is_not_looked_up(key, path, status):
    async def scene(door):
        door.held_chunks = {"node-1": 1000}
        assert "chunks cached" in (await through_gateway(door, COMPLETIONS, key=KEY)).text
        door.lookups = 0

        for _ in range(2):
            assert await through_gateway(door, path, key=key) == (status, True, "")
        assert (door.lookups, door.prefetches) == (0, [])

    run(scene, *guarded())


@pytest.mark.parametrize("key", ["", "key of the gateway"])
def test_gateway_that_adds_the_key_keeps_routing_by_the_cache_and_prefetch(key):
    async def scene(door):
        door.held_chunks = {"cache": 1000}
        door.pool.loads = {**door.pool.loads, "cache": door.engines[0].load()}
        await through_gateway(door, COMPLETIONS, key=key, added_key=KEY)

        seen = await through_gateway(door, COMPLETIONS, key=key, added_key=KEY)
        assert (seen.status, "node-" in seen.text, len(door.prefetches)) == (200, True, 1)

        door.lookups = 0
        assert ((await door.send(COMPLETIONS, PROMPT, key=key)).status, door.lookups) == (401, 0)

    run(scene, *guarded())


def test_stranger_among_clients_without_a_key_gets_no_further_guesses():
    async def scene(door):
        await through_gateway(door, COMPLETIONS, added_key=KEY)
        assert await through_gateway(door, COMPLETIONS) == (401, True, "")
        door.lookups = 0

        assert (await through_gateway(door, COMPLETIONS, added_key=KEY)).status == 200
        assert await through_gateway(door, COMPLETIONS) == (401, True, "")
        assert door.lookups == 0

    run(scene, *guarded())


@STRANGERS
def test_picker_gives_the_cause_of_an_error_only_to_an_accepted_key(key):
    async def scene(door):
        await through_gateway(door, COMPLETIONS, key=KEY)
        await through_gateway(door, COMPLETIONS, added_key=KEY)
        for engine in door.engines:
            await engine.server.close()
        await door.check_engines()

        assert " is down" in (await through_gateway(door, COMPLETIONS, key=KEY)).text
        assert "node-" not in (await through_gateway(door, COMPLETIONS, key=key)).text

    run(scene, *guarded())


@STRANGERS
def test_picker_makes_no_control_call_for_a_stranger(key):
    async def scene(door):
        assert (await through_gateway(door, "/pause", key=key)).status == 401
        assert not any(engine.got for engine in door.engines)

        assert (await through_gateway(door, "/pause", key=KEY)).status == 200

    run(scene, *guarded(), control_all=True)


def test_key_that_no_header_can_hold_is_a_wrong_key():
    async def scene(door):
        assert (await through_gateway(door, "/pause", key="a\r\nb")).status == 401

    run(scene, guarded()[0])

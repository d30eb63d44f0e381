"""``--body-memory`` bounds what waiting requests cost, whatever their shape, and none that fits into it is refused."""

import asyncio
import json
import tracemalloc
from dataclasses import replace

import aiohttp
import pytest
from aiohttp import web

from kvmesh.base.units import MIB
from kvmesh.prompts.upload import upload_of
from kvmesh.router.requests.decoded_memory import DecodedMemory
from tests.mesh.router.front_door import CHAT, COMPLETIONS, RawEngine, chat, run
from tests.support.waiting import wait_until_async

BUDGET_BYTES = 2 * MIB
GROWTH_RATIO_MAX = 5


class WaitingEngine(RawEngine):
    """It keeps no body, and responds only when it may. Each byte of a prompt is a token."""

    space = replace(RawEngine.space, chunk_tokens=64, tensors=())  # SGLang has more keys than vLLM

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.waiting = 0
        self.may_respond = asyncio.Event()

    async def _handle(self, request):
        if request.path not in (CHAT, COMPLETIONS, "/tokenize"):
            return await super()._handle(request)

        size_bytes = 0
        while size := len(await request.content.readany()):
            size_bytes += size
        if request.path == "/tokenize":
            return web.Response(body=b'{"tokens":[%s7]}' % (b"7," * size_bytes))

        self.waiting += 1
        await self.may_respond.wait()
        return web.json_response({"choices": [{"text": "word"}]})


def agent_turns(count):
    call = {"id": "id", "type": "function", "function": {"name": "read", "arguments": '{"path": "a.py"}'}}
    result = {"role": "tool", "tool_call_id": "id", "content": "def f(x): return {x: [1, 2]}\n" * 20}
    return [{"role": "assistant", "tool_calls": [call]}, result] * count


SHAPES = {
    "a coding agent's chat": (CHAT, {"messages": agent_turns(150)}),
    "token ids": (COMPLETIONS, {"prompt": [12345] * 20_000}),
    "short token ids": (COMPLETIONS, {"prompt": [1] * 60_000}),
    "empty messages": (CHAT, {"messages": [{}] * 3000, "user": "u" * 60_000}),
    "marked documents": (CHAT, chat([{"order": "any"}] * 1000, user="u" * 60_000)),
    "text with an emoji": (CHAT, chat("\N{GRINNING FACE}" + "w" * 120_000)),
    "a salt with an emoji": (CHAT, chat(cache_salt="\N{GRINNING FACE}" + "w" * 120_000)),
}


def growth_ratio(path, fields, *roles):
    """Fill the budget with waiting requests. Returns the peak of the memory, divided by the budget."""
    body = json.dumps({"model": "m"} | fields, separators=(",", ":")).encode()
    count = BUDGET_BYTES // len(body)
    ratios = []

    async def scene(door):
        async def post():
            async with session.post(door.url + path, data=upload_of(body)) as response:
                return response.status

        async with aiohttp.ClientSession() as session:
            tracemalloc.start()
            try:
                statuses = asyncio.gather(*(post() for _ in range(count)))
                await wait_until_async(lambda: all(one.waiting == count for one in door.engines), 100, "all wait")
                ratios.append(tracemalloc.get_traced_memory()[1] / BUDGET_BYTES)
            finally:
                tracemalloc.stop()

            for engine in door.engines:
                engine.may_respond.set()
            assert await statuses == [200] * count
        await wait_until_async(lambda: not door.proxy.intake.decoded.used_bytes, 10, "all memory is returned")

    run(scene, *(WaitingEngine(role, role=role) for role in roles), body_memory_bytes=BUDGET_BYTES)
    return ratios[0]


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES)
def test_waiting_requests_take_a_few_times_the_budget(shape):
    assert growth_ratio(*SHAPES[shape], "both") <= GROWTH_RATIO_MAX


@pytest.mark.long
def test_disaggregated_requests_keep_no_copies():
    assert growth_ratio(*SHAPES["token ids"], "prefill", "decode") <= GROWTH_RATIO_MAX


def test_request_whose_decoded_form_exceeds_the_budget_is_routed_by_its_prompt():
    async def scene(door):
        response = await door.send(COMPLETIONS, {"model": "m", "prompt": [1] * 100_000})
        assert (response.status, "load only" in response.reason) == (200, False)

    run(scene, body_memory_bytes=MIB // 2)


def test_break_is_counted_although_the_request_cannot_stay_decoded():
    def turns(system, count):
        roles = ("user", "assistant", "user")[:count]
        messages = [{"role": role, "content": f"{number} " * 600} for number, role in enumerate(roles)]
        return {"model": "m", "messages": [{"role": "system", "content": system * 600}, *messages]}

    async def scene(door):
        await door.send(CHAT, turns("a", 1))
        await door.send(CHAT, turns("b", 3))
        await wait_until_async(lambda: door.proxy.stats()["breaks"], 10, "the break is counted")
        assert [row["cause"] for row in door.proxy.stats()["breaks"]] == ["system_changed"]

    run(scene, body_memory_bytes=10_000)


def test_small_requests_pass_large_ones_and_a_client_that_leaves_frees_its_turn():
    async def scene():
        memory = DecodedMemory(100)
        release = await memory.reserve(1000)
        leaving, granted, last = (asyncio.create_task(memory.reserve(1000)) for _ in range(3))
        await asyncio.sleep(0)
        (await memory.reserve(40))()
        assert not any(task.done() for task in (leaving, granted, last))

        leaving.cancel()
        release()
        granted.cancel()
        (await last)()
        assert memory.used_bytes == 0

    asyncio.run(scene())

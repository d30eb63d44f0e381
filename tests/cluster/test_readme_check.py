"""The README's "Is it working?" on GPUs that prefill its prompt faster than the network delivers it.

The agents, the link's throttling and vLLM's connector are real. The engines have the timing of Llama 70B at TP 8.
"""

import json
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from benchmarks.support.agents import agents, wait_until_known
from benchmarks.support.throttled_link import throttled
from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.scheduler import lookup_wait
from tests.support.long_engine import CHUNK, LLAMA_70B, TP, Layers, LongEngine, text
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster
README = (Path(__file__).parents[2] / "README.md").read_text()
CHECK = README[README.index("### Is it working?") : README.index("## Would it help?")]
TOKENS = 600
LAYERS = Layers(128 << 10)


def test_check_tells_a_declined_fetch_from_a_miss_and_its_setting_forces_the_transfer(monkeypatch):
    monkeypatch.setattr(lookup_wait, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)
    accepted = set(re.findall(r"`(\w+)`", re.search(r"\| few or 0 \|(.*?)\|", CHECK)[1]))
    forcing = identity.settings(json.loads(re.search(r'"kv_connector_extra_config": (\{.*?\})', CHECK)[1]))

    with ExitStack() as stack:
        port = free_port()
        ports = {"a": (port, stack.enter_context(throttled(port, TP * LAYERS.chunk_bytes)))}  # a chunk per second
        first, second = stack.enter_context(agents("ab", memory="64MiB", transports="zmq", mesh_ports=ports))

        def start(agent, **settings):
            engine = LongEngine(agent.mesh.socket, TOKENS, pace=LLAMA_70B, kinds=[LAYERS], **settings)
            engine.planner._rate.observe(1_000_000, 1_000_000 * LLAMA_70B.token_s)
            return stack.enter_context(closing(engine))

        def cached_on_first(prompt):
            writer.answer(prompt)
            for space in writer.spaces.values():
                wait_until_known(second.mesh, space.chain(prompt))
            return prompt

        def check(engine, prompt):
            """The cached tokens, and the miss reasons of ``explain --last 1``."""
            before = len(second.mesh.last_gets()["gets"])
            loaded = engine.answer(prompt).loaded_tokens
            wait_until(lambda: len(second.mesh.last_gets()["gets"]) > before, 20, "the request is reported")
            return loaded, {miss["reason"] for miss in second.mesh.last_gets(1)["gets"][0]["misses"]}

        writer = start(first)
        reader = start(second)
        unmeasured = check(reader, cached_on_first(text(TOKENS, 1)))
        forced = check(start(second, **forcing), cached_on_first(text(TOKENS, 2)))
        measured = check(reader, cached_on_first(text(TOKENS, 3)))
        _, unshared = check(reader, text(TOKENS, 4))

    assert forced == (2 * CHUNK, set())
    for loaded, reasons in (unmeasured, measured):
        assert loaded == 0
        assert set() < reasons <= accepted
    assert unshared - accepted

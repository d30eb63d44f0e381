"""An engine with ``--enable-return-routed-experts``, on vLLM's own scheduler: it loads only what vLLM can take."""

from unittest import mock

import pytest

vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm import real_scheduler  # this import also selects vLLM's CPU platform

    # isort: split
    from vllm.config import VllmConfig

    from tests.mesh.engines.vllm.random_cache import RandomCacheVllm
    from tests.support.waiting import wait_until

RELEASE = tuple(map(int, vllm.__version__.split(".")[:2]))
MIXTRAL = {"architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "num_local_experts": 8}
PROMPT = list(range(100, 293))
CHUNK = 32


@pytest.fixture
def loaded_tokens(agents, tmp_path, monkeypatch):
    """A function that returns how many tokens of a cached prompt a new engine with routed experts begins to load."""
    monkeypatch.setenv("VLLM_USE_V2_MODEL_RUNNER", "1")
    monkeypatch.setattr(real_scheduler, "CONFIG", real_scheduler.CONFIG | MIXTRAL)
    agents.start("a")
    mesh = agents.mesh("a")
    transfer = real_scheduler.mesh_connector(socket=str(mesh.socket), revision="r", chunk_tokens=CHUNK, deadline_s=60)

    def engine(**arguments):
        with mock.patch.object(VllmConfig, "_validate_v2_model_runner", create=True):  # in vLLM 0.32 it needs Triton
            return RandomCacheVllm(tmp_path, transfer, **arguments)

    writer = engine()
    writer.ask("first", PROMPT)
    writer.run()
    wait_until(lambda: mesh.stats()["store"]["chunks"] >= len(PROMPT) // CHUNK, 10, "the prompt is saved")
    reader = engine(enable_return_routed_experts=True)

    def load(experts_start):
        reader.run()  # the connector starts with the first step
        sampling = real_scheduler.SamplingParams(max_tokens=1, routed_experts_prompt_start=experts_start)
        request = real_scheduler.Request("second", PROMPT, sampling, None, block_hasher=reader._hasher)
        reader.scheduler.add_request(request)

        while not (plan := reader.scheduler.schedule()).num_scheduled_tokens and not request.num_computed_tokens:
            reader._process(*reader._execute(plan))
        return request.num_computed_tokens - plan.num_scheduled_tokens.get("second", 0)

    yield load
    writer.close()
    reader.close()


@pytest.mark.parametrize(("experts_start", "loadable"), [(0, 0), (100, 96), (len(PROMPT), 192)])
def test_engine_loads_the_tokens_whose_experts_the_client_has(loaded_tokens, experts_start, loadable):
    """vLLM 0.32 raises in its worker after any load, 0.33 and 0.34 discard every hit, and later ones a longer hit."""
    assert loaded_tokens(experts_start) == (loadable if RELEASE >= (0, 35) else 0)

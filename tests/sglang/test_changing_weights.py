"""Whatever happens to a real server's weights or files, its answers and its peers' equal those without kvmesh."""

import contextlib
import json
import shutil
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from transformers import Qwen3ForCausalLM

import kvmesh
from tests.sglang.servers import STORAGE, SGLang, save_model, text
from tests.sglang.trainer import Trainer
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

PROMPT_TOKENS = 400
HIT_TOKENS = 384
PARALLELISM = {
    "one_rank": [],
    "tp": ["--tp-size", 2],
    "pp": ["--pp-size", 2],
    "dp_attention": ["--tp-size", 2, "--attn-dp-size", 2],
}
LORA = ["--lora-backend", "torch_native", "--lora-paths"]


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the agent and the reference server outlive each test."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    model = save_model(folder / "model", 0, Qwen3ForCausalLM)
    with Cluster(folder) as cluster:
        agent = cluster.agent("a", memory="512MiB")
        with kvmesh.connect(agent.socket) as mesh, running(folder, "plain", model) as plain:
            yield SimpleNamespace(model=model, socket=agent.socket, mesh=mesh, plain=plain)


@contextlib.contextmanager
def running(folder, name, model, socket=None, flags=(), *, after_load="", plugins="", **settings):
    trainer = Trainer(folder / f"{name}.trainer")
    trainer.run_after_load(after_load)
    with pytest.MonkeyPatch.context() as patch:
        variables = trainer.environment | {"SGLANG_CPU_OMP_THREADS_BIND": "0|1", "SGLANG_PLUGINS": plugins}
        for variable, value in variables.items():
            patch.setenv(variable, value)
        server = SGLang(name, folder, model, socket, flags, deadline_s=10, **settings)

    server.train = trainer.step
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()
    assert "internal error" not in server.log


@contextlib.contextmanager
def trained(*servers):
    """Inside the block the servers have other weights. They are told of it only by a flush."""

    def step():
        for server in servers:
            server.train()
            server.flush()

    step()
    try:
        yield
    finally:
        step()


def cached(server, plain, prompt, **more):
    """Compare an answer with the reference, starting from empty caches. Returns the tokens that were loaded."""
    server.flush()
    answer = server.ask(prompt, **more)
    plain.flush()
    right = plain.ask(prompt, **more)
    assert answer.tokens == right.tokens
    assert answer.logprobs == pytest.approx(right.logprobs, abs=1e-3)
    return answer.cached


def saved_prompt(server, plain, **more):
    """A new prompt that the server has saved, and loads. SGLang's first lookup compiles its hash function."""
    prompt = text(PROMPT_TOKENS)
    wait_until(lambda: cached(server, plain, prompt, **more) == HIT_TOKENS, 120, "the prompt is loaded")
    return prompt


def reasons(lab):
    return json.dumps(lab.mesh.problems())


@pytest.mark.parametrize("mode", PARALLELISM)
def test_unseen_update_of_one_rank_ends_sharing_until_it_is_undone(lab, tmp_path, mode):
    flags = [*PARALLELISM[mode], "--dist-init-addr", f"127.0.0.1:{free_port()}"]
    with running(tmp_path, mode, lab.model, lab.socket, flags) as server:
        before = saved_prompt(server, lab.plain)
        meanwhile = text(PROMPT_TOKENS)

        with trained(server, lab.plain):
            assert cached(server, lab.plain, before) == 0
            for _ in range(2):  # once on each data-parallel rank
                assert cached(server, lab.plain, meanwhile) == 0
            wait_until(lambda: "shares no KV cache" in reasons(lab), 10, "doctor says why")

        assert cached(server, lab.plain, before) == HIT_TOKENS
        assert cached(server, lab.plain, meanwhile) == 0
        assert cached(server, lab.plain, meanwhile) == HIT_TOKENS
        wait_until(lambda: "shares no KV cache" not in reasons(lab), 10, "doctor is silent")


@pytest.mark.parametrize("plugins", ["kvmesh,trainer", "trainer"])
def test_calls_that_leave_the_weights_equal_keep_the_keys(lab, tmp_path, plugins):
    chmod = f"import pathlib; [file.chmod(0o640) for file in pathlib.Path({str(lab.model)!r}).iterdir()]"
    after_load = chmod if "kvmesh" in plugins else ""
    with running(tmp_path, "a", lab.model, lab.socket, after_load=after_load, plugins=plugins) as server:
        prompt = saved_prompt(server, lab.plain)
        for calls in (
            {"/pause_generation": {"mode": "in_place"}, "/continue_generation": {}},
            {"/release_memory_occupation": {}, "/resume_memory_occupation": {}},
            {"/update_weights_from_disk": {"model_path": str(lab.model)}},
            {"/begin_weight_update": {}, "/end_weight_update": {}},
        ):
            server.flush()
            for path, fields in calls.items():
                server.call(path, **fields)
            assert cached(server, lab.plain, prompt) == HIT_TOKENS, calls

        assert "kvmesh cannot" not in server.log
        with trained(server, lab.plain):
            assert cached(server, lab.plain, prompt) == 0


def test_pages_of_other_weights_in_sglangs_cache_never_get_the_shared_name(lab, tmp_path):
    with running(tmp_path, "a", lab.model, lab.socket) as server:
        saved_prompt(server, lab.plain)
        start = text(PROMPT_TOKENS)
        longer = start + text(PROMPT_TOKENS)
        for prompt in (start, longer):  # the second continues, with the first weights, from pages of the others
            server.call("/pause_generation", mode="in_place")
            server.train()
            server.call("/continue_generation")
            server.ask(prompt)

        for _ in range(2):
            cached(server, lab.plain, longer)


def test_backend_that_is_attached_after_an_update_does_not_use_the_name_of_the_files(lab, tmp_path):
    with (
        running(tmp_path, "peer", lab.model, lab.socket) as peer,
        running(tmp_path, "late", lab.model, flags=["--enable-hierarchical-cache"]) as late,
    ):
        prompt = saved_prompt(peer, lab.plain)
        meanwhile = text(PROMPT_TOKENS)
        with trained(late, lab.plain):
            late.attach(lab.socket)
            wait_until(lambda: "kvmesh has read the weights" in late.log, 20, "it has a namespace")
            assert cached(late, lab.plain, prompt) == 0
            assert cached(late, lab.plain, meanwhile) == 0

            late.flush()
            late.call(STORAGE, method="DELETE")
            late.attach(lab.socket, revision="step 1")
            saved_prompt(late, lab.plain)

        assert cached(peer, lab.plain, meanwhile) == 0
        late.call(STORAGE, method="DELETE")
        late.attach(lab.socket)
        wait_until(lambda: late.log.count("kvmesh has read the weights") == 3, 20, "it has a namespace")
        assert cached(late, lab.plain, prompt) == HIT_TOKENS


def replacing(file, source):
    return f"import shutil; shutil.copyfile({str(source)!r}, {str(file)!r})"


@pytest.mark.parametrize("plugins", ["kvmesh,trainer", "trainer"])
def test_model_that_is_replaced_after_the_load_does_not_name_the_old_weights(lab, tmp_path, plugins):
    model = save_model(tmp_path / "model", 1, Qwen3ForCausalLM)
    replace = replacing(model / "model.safetensors", lab.model / "model.safetensors")
    with running(tmp_path, "old", model, lab.socket, after_load=replace, plugins=plugins) as old:
        prompt = saved_prompt(old, old)
        with running(tmp_path, "new", model, lab.socket) as new:
            saved_prompt(new, lab.plain)
            assert cached(new, lab.plain, prompt) == 0
        assert "model.safetensors has changed" in reasons(lab)


def save_adapter(folder, seed):
    torch.manual_seed(seed)
    folder.mkdir()
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["down_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))

    shapes = {"lora_A": (8, 512), "lora_B": (256, 8)}
    tensors = {
        f"base_model.model.model.layers.{layer}.mlp.down_proj.{name}.weight": torch.randn(shape) / 5
        for layer in range(4)
        for name, shape in shapes.items()
    }
    save_file(tensors, folder / "adapter_model.safetensors")
    return folder


def test_adapter_that_is_replaced_does_not_name_the_old_weights(lab, tmp_path):
    adapter, first, second = (save_adapter(tmp_path / name, seed) for name, seed in (("a", 1), ("b", 1), ("c", 2)))
    flags = [*LORA, f"sql={adapter}"]
    replace = replacing(adapter / "adapter_model.safetensors", second / "adapter_model.safetensors")
    with running(tmp_path, "old", lab.model, lab.socket, flags, after_load=replace) as old:
        of_old = saved_prompt(old, old, lora_path="sql")

    with (
        running(tmp_path, "new", lab.model, lab.socket, flags) as new,
        running(tmp_path, "plain", lab.model, flags=flags) as plain,
    ):
        of_new = saved_prompt(new, plain, lora_path="sql")
        assert cached(new, plain, of_old, lora_path="sql") == 0

        shutil.copytree(first, adapter, dirs_exist_ok=True)
        for server in (new, plain):  # SGLang reloads an evicted adapter in the same way
            server.call("/unload_lora_adapter", lora_name="sql")
            server.call("/load_lora_adapter", lora_name="sql", lora_path=str(adapter))
        assert cached(new, plain, of_new, lora_path="sql") == 0

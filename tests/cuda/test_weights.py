"""In vLLM's GPU worker, sleep and a reload of equal weights end no sharing, and other weights do."""

from tests.cuda.hosts import PHYSICAL_GPUS, prompt
from tests.support.waiting import wait_until
from tests.vllm.changing_weights import save_adapter, save_model

PROMPT = prompt(0, 513)
FLAGS = ("--skip-tokenizer-init", "--dtype", "bfloat16", "--max-model-len", "1024", "--enforce-eager")


def loaded_tokens(engine, **fields):
    """Ask, and empty vLLM's own cache afterwards."""
    cached = engine.ask(PROMPT, 1, **fields).cached
    wait_until(engine.idle, 60, "all is saved")
    engine.post("/reset_prefix_cache").close()
    return cached


def test_engine_loads_its_chunks_while_it_has_their_weights(hosts):
    model, other = (save_model(hosts.folder / f"model-{seed}", seed) for seed in range(2))
    engine = hosts.engine(hosts.agent("a"), model, *FLAGS, "--enable-sleep-mode", is_emulated=not PHYSICAL_GPUS)
    hosts.wait_ready()

    def reload(weights):
        engine.post("/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": str(weights)}}).close()

    assert loaded_tokens(engine) == 0

    engine.post("/sleep?level=1").close()
    engine.post("/wake_up").close()
    assert loaded_tokens(engine) == 512

    engine.post("/sleep?level=2").close()
    engine.post("/wake_up?tags=weights").close()
    reload(model)
    engine.post("/wake_up?tags=kv_cache").close()
    assert loaded_tokens(engine) == 512
    assert "shares no KV cache" not in engine.log

    reload(other)
    assert loaded_tokens(engine) == 0
    assert "since the weights were updated" in engine.log


def test_adapter_is_named_by_the_files_of_its_last_load(hosts):
    model = save_model(hosts.folder / "model", 0)
    flags = (*FLAGS, "--enable-lora", "--max-lora-rank", "8")
    engine = hosts.engine(
        hosts.agent("a"), model, *flags, is_emulated=not PHYSICAL_GPUS, VLLM_ALLOW_RUNTIME_LORA_UPDATING="1"
    )
    hosts.wait_ready()

    loaded = []
    for seed in (1, 2, 1):
        adapter = {"lora_name": "sql", "lora_path": str(save_adapter(hosts.folder / "adapter", seed))}
        engine.post("/v1/load_lora_adapter", adapter | {"load_inplace": True}).close()
        loaded.append(loaded_tokens(engine, model="sql"))

    assert loaded == [0, 0, 512]

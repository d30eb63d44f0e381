"""Real SGLang servers for tests, on a small random Llama whose tokens are the words "w0" to "w1020"."""

import contextlib
import json
import os
import random
import re
import sys
import urllib.request
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaForCausalLM, PreTrainedTokenizerFast

from tests.support.ports import free_port
from tests.vllm.servers import REQUEST_TIMEOUT_S, Answer, Server

PAGE = 64
STORAGE = "/hicache/storage-backend"
ADMIN_KEY = "test-admin"
"""The servers' ``--admin-api-key``, which SGLang 1.0 requires for weight updates."""
CPU_FLAGS = ("--device=cpu", "--attention-backend=torch_native", "--dtype=float32", "--max-total-tokens=8192")
ENVIRONMENT = {
    "SGLANG_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "DO_NOT_TRACK": "1", "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
}  # fmt: skip
BACKEND = {
    "backend_name": "kvmesh", "class_name": "MeshStorage", "module_path": "kvmesh.engines.sglang", "interface_v1": 1,
    "hicache_storage_pass_prefix_keys": True,
}  # fmt: skip
"""The storage backend's extra config, as docs/sglang.md gives it."""


def save_model(folder, seed, model_class=LlamaForCausalLM):
    """Save a random model and its tokenizer. The weights are large enough for distant tokens to change the output."""
    torch.manual_seed(seed)
    config = model_class.config_class(
        vocab_size=1024, hidden_size=256, intermediate_size=512, num_hidden_layers=4, num_attention_heads=4,
        num_key_value_heads=2, max_position_embeddings=4096, initializer_range=0.08, bos_token_id=1, eos_token_id=2,
    )  # fmt: skip
    model_class(config).save_pretrained(folder)

    words = ["<unk>", "<s>", "</s>", *(f"w{number}" for number in range(1021))]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    template = "{% for message in messages %}<s> {{ message.content }} </s> {% endfor %}<s>"
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, unk_token="<unk>", bos_token="<s>", eos_token="</s>", chat_template=template
    ).save_pretrained(folder)
    return folder


class SGLang(Server):
    """An SGLang server process. `folder` holds its log and its state directory."""

    def __init__(self, name, folder, model, socket=None, flags=(), **settings):
        port = free_port()
        command = [sys.executable, Path(__file__).with_name("cpu_server.py"), "--model-path", model]
        command += ["--host", "127.0.0.1", "--port", port, "--nccl-port", free_port(), "--served-model-name", "m"]
        command += [*CPU_FLAGS, "--page-size", PAGE, "--enable-cache-report", *flags]
        command += ["--admin-api-key", ADMIN_KEY]
        if socket is not None:
            config = BACKEND | settings | {"socket": str(socket), "engine_url": f"http://127.0.0.1:{port}"}
            command += ["--enable-hierarchical-cache", "--hicache-storage-backend", "dynamic"]
            command += ["--hicache-storage-backend-extra-config", json.dumps(config)]
            # Make SGLang wait for each storage prefetch, so that a slow test machine does not turn hits into misses.
            command += ["--hicache-storage-prefetch-policy", "wait_complete"]

        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= ENVIRONMENT | {"XDG_STATE_HOME": str(folder / f"{name}.xdg")}
        super().__init__(name, list(map(str, command)), port, environment, folder / f"{name}.sglang.log")

    def ask(self, prompt, max_tokens=8, **more):
        sampling = {"temperature": 0, "max_new_tokens": max_tokens, "ignore_eos": True}
        answer = self.call("/generate", input_ids=prompt, sampling_params=sampling, return_logprob=True, **more)
        info = answer["meta_info"]
        logprobs = [entry[0] for entry in info["output_token_logprobs"]]
        return Answer(answer["output_ids"], 0.0, info["cached_tokens"], "length", logprobs)

    def call(self, path, method="POST", **fields):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {ADMIN_KEY}"}
        request = urllib.request.Request(self.url + path, json.dumps(fields).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S) as response:
            text = response.read().decode()
        return json.loads(text) if text.startswith("{") else text

    def attach(self, socket, **settings):
        """Attach kvmesh's backend to a running server."""
        config = BACKEND | settings | {"socket": str(socket), "deadline_s": 10}
        self.call(
            STORAGE,
            method="PUT",
            hicache_storage_backend="dynamic",
            hicache_storage_backend_extra_config_json=json.dumps(config),
            hicache_storage_prefetch_policy="wait_complete",
        )

    def stop(self):
        self._end(super().stop)

    def kill(self):
        self._end(super().kill)

    def _end(self, end):
        """End the server, and remove the files that SGLang leaves in /dev/shm."""
        files = set()
        for maps in Path("/proc").glob("[0-9]*/maps"):
            with contextlib.suppress(OSError):
                if os.getpgid(int(maps.parent.name)) == self._process.pid:
                    files.update(re.findall(r"/dev/shm/sglang_loads_\S+", maps.read_text()))

        end()
        for file in files:
            Path(file).unlink(missing_ok=True)

    def flush(self):
        """Flush SGLang's own prefix cache, waiting up to 20 s for the server to become idle."""
        self.call("/flush_cache?timeout=20")


def text(tokens):
    return random.choices(range(3, 1024), k=tokens)


def words(tokens):
    return " ".join(f"w{number}" for number in random.choices(range(1000), k=tokens))

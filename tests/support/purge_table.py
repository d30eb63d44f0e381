"""Each selector of a purge against each API of each engine. tests/vllm and tests/sglang run it on real servers."""

import random
import time
import uuid

import pytest

from tests.support.waiting import wait_until

TENANT = "acme"
MODEL = "m"
SELECTORS = ("salt", "label", "tenant", "model", "all")
OPENAI_AND_ANTHROPIC = ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages")
APIS = {"vllm": OPENAI_AND_ANTHROPIC, "sglang": (*OPENAI_AND_ANTHROPIC, "/generate")}


def every_case(engine):
    return pytest.mark.parametrize(("path", "selector"), [(path, by) for path in APIS[engine] for by in SELECTORS])


def _body(engine, path, text, customer):
    hint = {"custom_params" if engine == "sglang" else "kv_transfer_params": {"kvmesh": {"label": customer}}}
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 1} | hint
    bodies = {
        "/v1/completions": {"prompt": text, "max_tokens": 1} | hint,
        "/v1/responses": {"input": text, "max_output_tokens": 8} | hint,
        "/generate": {"text": text, "sampling_params": {"max_new_tokens": 1} | hint},
    }
    return bodies.get(path, chat) | {"model": MODEL, "cache_salt": customer}


def check_purge(engine, server, mesh, path, selector, *, words, chunks):
    """Two customers send a prompt of `words` words, which fill `chunks` chunks. Then the first one is purged."""

    def stored():
        return mesh.stats()["store"]["chunks"]

    assert mesh.purge(all=True)["complete"]
    customers = [uuid.uuid4().hex for _ in range(2)]
    for customer in customers:
        text = " ".join(f"w{digit}" for digit in random.choices(range(10), k=words))
        with server.post(path, _body(engine, path, text, customer)) as response:
            response.read()
    wait_until(lambda: stored() == 2 * chunks, 60, "both prompts are saved")
    time.sleep(0.5)  # a request's last report follows its response

    value = {"tenant": TENANT, "model": MODEL, "all": True}.get(selector, customers[0])
    result = mesh.purge(**{selector: value})

    prompts_left = 0 if selector in ("tenant", "model", "all") else 1
    assert (result["complete"], stored()) == (True, prompts_left * chunks)

"""A router before real vLLM with an API key: which bodies it reads, and what it tells a client without the key."""

import json
from random import Random

import pytest

from kvmesh.prompts.body import CHAT
from tests.support.odd_bodies import forms_that_both_serve, post
from tests.support.sessions import text
from tests.support.waiting import wait_until
from tests.vllm import scripted_model
from tests.vllm.routed import routed

KEY = "secret"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("front-door")
    flags = (*scripted_model.FLAGS, "--api-key", KEY)
    with routed(folder, scripted_model.save_model(folder / "model"), *flags) as lab:
        yield lab


@pytest.fixture
def router(lab):
    return f"http://{lab.front.router}"


def chat(seed):
    return {"model": "m", "messages": [{"role": "user", "content": text(Random(seed), 800)}], "max_tokens": 1}


def test_router_reads_each_body_that_vllm_accepts(lab, router):
    accepted = forms_that_both_serve(lab.server.url + CHAT, router + CHAT, chat(0), KEY)

    assert {"half an emoji", "NaN", "-Infinity", "UTF-16", "a byte-order mark", "called gzip"} <= set(accepted)


@pytest.mark.parametrize("key", ["", "wrong"])
def test_right_and_wrong_guess_get_equal_responses_without_the_key(router, key):
    secret, other = (json.dumps(chat(seed)) for seed in (1, 2))

    def is_cached():
        _, headers, _ = post(router + CHAT, secret, key=KEY)
        return "chunks cached" in headers["x-kvmesh-reason"]

    wait_until(is_cached, 60, "the router finds the prompt")
    right = post(router + CHAT, secret, key=key)
    assert (right[0], right) == (401, post(router + CHAT, other, key=key))


@pytest.mark.parametrize("path", ["/invocations", "/tokenize"])
def test_paths_that_vllm_leaves_open_need_the_key_at_the_router(router, path):
    body = json.dumps(chat(3))

    assert [post(router + path, body, key=key)[0] for key in ("", "wrong", KEY)] == [401, 401, 200]

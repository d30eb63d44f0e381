"""No client of a vLLM server with the connector can end it, or choose what the clients of another engine get."""

from __future__ import annotations

import base64
import io
import json
import urllib.error
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
import torch

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm import vision_model
from tests.vllm.images import picture, wait_sharing
from tests.vllm.servers import Server, Servers

FLAGS = ("--max-model-len", "4096", "--max-num-seqs", "4", "--num-gpu-blocks-override", "128", "--enable-scale-out")
KNOWN_REQUEST_IDS = ("env", "VLLM_DISABLE_REQUEST_ID_RANDOMIZATION=1")
QUESTION = {"type": "text", "text": " ".join(f"w{number}" for number in range(140))}
GREEDY = {"max_tokens": 8, "temperature": 0, "ignore_eos": True}


class Reply(NamedTuple):
    tokens: list[int]
    cached: int


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    folder = tmp_path_factory.mktemp("clients")
    model = vision_model.save(folder / "model")
    with Cluster(folder) as cluster, Servers(folder, model) as servers:
        socket = cluster.agent("a", memory="256MiB").socket
        extra = {"deadline_s": 30}  # so small a model would rather prefill than load
        started = [
            servers.start(name, socket, flags=FLAGS, extra=extra, wrapper=KNOWN_REQUEST_IDS, wait=False)
            for name in "ab"
        ]
        for server in started:
            wait_sharing(server)
        yield started


def chat_body(part: dict[str, Any]) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": [part, QUESTION]}], "return_token_ids": True} | GREEDY


def ask(server: Server, path: str, body: dict[str, Any]) -> Reply:
    """Returns when the engine has saved the prompt."""
    with server.post(path, body) as response:
        reply = json.load(response)
    wait_until(server.idle, 60, f"{server.name} has saved all")

    details = reply["usage"].get("prompt_tokens_details") or {}
    return Reply(reply["choices"][0]["token_ids"], details.get("cached_tokens") or 0)


def chat(server: Server, part: dict[str, Any], **fields: Any) -> Reply:
    return ask(server, "/v1/chat/completions", chat_body(part) | fields)


def uncached(server: Server, number: int) -> list[int]:
    """The answer about an image, from a full prefill."""
    return chat(server, picture(number), cache_salt=f"only for image {number}").tokens


def status_of(server: Server, path: str, body: dict[str, Any]) -> int:
    try:
        response = server.post(path, body)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return int(response.status)


def test_image_without_a_name_is_shared(pair: list[Server]) -> None:
    a, b = pair
    first = chat(a, picture(3))

    assert chat(b, picture(3)) == Reply(first.tokens, vision_model.IMAGE_TOKENS)


def test_equal_uuids_on_two_engines_do_not_name_the_same_image(pair: list[Server]) -> None:
    a, b = pair
    first = chat(a, picture(0) | {"uuid": "image-1"})
    second = chat(b, picture(1) | {"uuid": "image-1"})

    assert second.tokens == uncached(b, 1) != first.tokens


def test_engine_loads_its_own_chunks_of_a_named_image(pair: list[Server]) -> None:
    a, _ = pair
    first = chat(a, picture(2) | {"uuid": "image-2"})
    assert status_of(a, "/reset_prefix_cache", {}) == 200

    assert chat(a, picture(2) | {"uuid": "image-2"}) == Reply(first.tokens, vision_model.IMAGE_TOKENS)


def test_tensors_under_the_hash_of_another_image_do_not_reach_its_clients(pair: list[Server]) -> None:
    a, b = pair
    right = uncached(a, 4)
    with a.post("/v1/chat/completions/render", chat_body(picture(4))) as response:
        honest = json.load(response)
    with a.post("/v1/chat/completions/render", chat_body(picture(5))) as response:
        mislabelled = json.load(response)

    mislabelled["features"]["mm_hashes"] = honest["features"]["mm_hashes"]
    assert ask(a, "/inference/v1/generate", mislabelled).tokens == uncached(b, 5) != right

    assert chat(b, picture(4)).tokens == right
    assert chat(a, picture(4), cache_salt="no KV cache").tokens == right


def test_handover_is_refused_if_the_proxy_drops_its_image(pair: list[Server]) -> None:
    a, b = pair
    prefill = chat_body(picture(7)) | {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
    with a.post("/v1/chat/completions", prefill) as response:
        prefilled = json.load(response)
    handover = {"kv_transfer_params": prefilled["kv_transfer_params"]}

    assert status_of(b, "/v1/completions", {"prompt": prefilled["prompt_token_ids"]} | GREEDY | handover) == 400
    assert chat(b, picture(7), **handover).tokens == uncached(a, 7)


def test_rejected_request_with_the_id_of_an_open_one_does_not_end_the_engine(pair: list[Server]) -> None:
    a, _ = pair
    long = {"prompt": [5, 6], "request_id": "open", "stream": True} | GREEDY | {"max_tokens": 2000}
    rejected = {"prompt": [5], "max_tokens": 99_999, "kv_transfer_params": {"do_remote_prefill": True}}

    with a.post("/v1/completions", long) as stream:
        stream.readline()
        assert status_of(a, "/v1/completions", rejected | {"request_id": "cmpl-open-0"}) == 400
        assert len(a.ask([5, 6, 7], 8).tokens) == 8


def test_embeddings_of_a_wrong_shape_are_refused(pair: list[Server]) -> None:
    _, b = pair
    tensor = io.BytesIO()
    torch.save(torch.zeros(100, vision_model.WIDTH), tensor)
    part = {"type": "image_embeds", "image_embeds": base64.b64encode(tensor.getvalue()).decode()}

    assert status_of(b, "/v1/chat/completions", chat_body(part)) == 400
    assert len(chat(b, picture(6)).tokens) == 8

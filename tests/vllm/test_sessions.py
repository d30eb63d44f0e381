"""The router locates the cached history of coding-agent conversations by the chunk keys that a real vLLM reports."""

import json

import pytest

from kvmesh.prompts.body import CHAT, MESSAGES, RESPONSES
from tests.support import sessions
from tests.support.sessions import BY_PATH
from tests.support.waiting import wait_until
from tests.vllm import images, scripted_model
from tests.vllm.routed import CHUNK_TOKENS, found_share, routed

APIS = (CHAT, RESPONSES, MESSAGES)


@pytest.fixture(scope="module", params=[(), ("--enable-scale-out",)], ids=["tokenize", "render"])
def lab(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("sessions")
    adapter = ("--enable-lora", "--lora-modules", f"tuned={scripted_model.save_adapter(folder / 'adapter')}")
    flags = (*scripted_model.FLAGS, *adapter, *request.param)
    with routed(folder, scripted_model.save_model(folder / "model"), *flags) as lab:
        yield lab


def checks_after(lab, before, requests):
    def counted():
        checks = {name: count - before[name] for name, count in lab.stats()["checks"].items() if count > before[name]}
        return checks if sum(checks.values()) >= requests else None

    return wait_until(counted, 30, "the requests are checked")


@pytest.mark.parametrize("path", APIS)
def test_later_turns_are_routed_by_the_chunk_keys_that_the_engine_reports(lab, path, tmp_path):
    before = lab.stats()
    turns = lab.front.send(path, BY_PATH[path](words=1000))
    assert found_share(turns) >= 0.98
    assert checks_after(lab, before["checks"], 5) == {"confirmed": 5}, "the first turn's tokens are right too"
    assert lab.stats()["prompts_read_by"]["tokenizer"] == before["prompts_read_by"]["tokenizer"] + 1
    assert lab.stats()["breaks"] == before["breaks"]

    (tmp_path / "request.json").write_text(json.dumps(turns[-1].body))
    wait_until(lab.server.idle, 30, "all is saved")
    explained = lab.kvmesh("explain", "--request", tmp_path / "request.json")
    assert explained["found"] == explained["chunks"] > turns[-1].cached_tokens // CHUNK_TOKENS


def test_router_finds_the_cached_history_of_a_lora_conversation(lab):
    assert found_share(lab.front.send(CHAT, sessions.chat(1, words=1000, model="tuned"))) >= 0.95


def test_system_messages_that_vllm_moves_to_the_front_count_as_prefix_cache_breaks(lab):
    lab.front.send(MESSAGES, sessions.messages(2, words=1000, reminds=True))

    def counted():
        return sum(row["requests"] for row in lab.stats()["breaks"] if row["cause"] == "system_appended")

    wait_until(lambda: counted() == 4, 30, "each later turn has lost its history")
    [last] = wait_until(lambda: [row for row in lab.kvmesh("explain", "--last", 1)["gets"] if row["break"]], 10, "")
    assert (last["break"], last["lost_chunks"] > 50, 0 < last["new_chunks"] < 30) == ("system_appended", True, True)


def test_router_finds_the_cached_history_of_a_conversation_with_an_image(tmp_path):
    def conversation():
        messages = [{"role": "user", "content": [images.picture(1), {"type": "text", "text": "Look. " * 300}]}]
        for turn in range(4):
            yield {"model": images.MODEL, "max_tokens": 1, "messages": [*messages]}
            messages += [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": f"More {turn}. " * 70}]

    with routed(tmp_path, images.MODEL, *images.FLAGS) as lab:
        assert found_share(lab.front.send(CHAT, conversation())) >= 0.95

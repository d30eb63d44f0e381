"""The hashes by which routers recognize earlier prompts."""

import msgspec
import pytest

from kvmesh.prompts.body import PATHS, Body
from kvmesh.prompts.hashes import hashes_of
from tests.support import sessions
from tests.support.sessions import BY_PATH


def hashes(body, scope=b"", key=b""):
    return hashes_of(msgspec.convert(body, Body), scope, key)


@pytest.mark.parametrize("path", PATHS)
def test_prefix_hashes_of_a_later_turn_include_the_hash_of_every_earlier_turn(path):
    *earlier, last = map(hashes, BY_PATH[path]())
    assert [turn.tag in last.prefixes for turn in earlier] == [True] * 4
    assert len({turn.tag for turn in (*earlier, last)}) == 5
    assert len({turn.conversation for turn in (*earlier, last)}) == 1


@pytest.mark.parametrize("path", PATHS)
def test_prompt_hash_matches_no_prefix_hash_of_another_conversation(path):
    first, other = (hashes(next(BY_PATH[path](seed))) for seed in (1, 2))
    assert first.tag not in other.prefixes


@pytest.mark.parametrize(
    "change",
    [
        {"model": "adapter"},
        {"tools": []},
        {"reasoning_effort": "low"},
        {"chat_template_kwargs": {"enable_thinking": False}},
        {"documents": [{"text": "x"}]},
    ],
)
def test_template_inputs_change_every_prompt_hash(change):
    body = next(sessions.chat())
    assert set(hashes(body).prefixes).isdisjoint(hashes(body | change).prefixes)


@pytest.mark.parametrize("other", [{"scope": b"salt"}, {"key": b"cluster"}])
def test_scope_and_hash_key_change_every_prompt_hash(other):
    body = next(sessions.chat())
    assert set(hashes(body).prefixes).isdisjoint(hashes(body, **other).prefixes)


def test_sampling_settings_and_json_key_order_change_no_hash():
    *_, body = sessions.chat()
    reordered = [dict(reversed(message.items())) for message in body["messages"]]
    assert hashes(body | {"messages": reordered, "temperature": 0.3, "stream": True}) == hashes(body)


def test_two_questions_about_one_document_share_most_hashes():
    document = "a long document " * 1000
    first, other = (hashes({"messages": [{"role": "user", "content": document + end}]}) for end in ("why?", "how?"))
    assert (first.prefixes[:-1] == other.prefixes[:-1], first.tag == other.tag) == (True, False)
    assert len(first.prefixes) > 10


@pytest.mark.parametrize(
    "body", [{"prompt": "short"}, {"messages": []}, {"prompt": [-1] * 999}, {"prompt": [0.5] * 999}]
)
def test_short_and_invalid_prompts_have_no_hashes(body):
    assert hashes(body) is None

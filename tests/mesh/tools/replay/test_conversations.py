"""``kvmesh replay`` counts whole conversations turn by turn, and estimates the responses of a log without ``usage``."""

import json
import tracemalloc
from itertools import pairwise
from random import Random

import pytest

from kvmesh.cli.inputs.trace_files import LIVE_CONVERSATIONS, TraceFiles

START_S = 1_800_000_000
SPEAKERS = {"user": "human", "assistant": "gpt"}
TOOLS = [{"type": "function", "function": {"name": "weigh", "description": "x" * 8000}}]


def chats(count, turns, size_bytes=1500):
    random = Random(1)
    roles = ("user", "assistant") * turns
    return [
        [{"role": role, "content": random.randbytes(size_bytes // 2).hex()} for role in roles] for _ in range(count)
    ]


def sharegpt(chat, **fields):
    return {"conversations": [{"from": SPEAKERS[turn["role"]], "value": turn["content"]} for turn in chat], **fields}


def log_of(conversations, **fields):
    """The requests that have made these conversations, interleaved."""
    prompts = [chat[:end] for end in range(1, len(conversations[0]), 2) for chat in conversations]
    return [{"timestamp": START_S + 9 * index, "messages": prompt, **fields} for index, prompt in enumerate(prompts)]


@pytest.fixture
def save(tmp_path):
    def write(records):
        (tmp_path / "requests.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
        return tmp_path / "requests.jsonl"

    return write


@pytest.fixture
def read(save):
    return lambda records: TraceFiles([save(records)])


@pytest.mark.parametrize(
    "form",
    [
        lambda conversations: map(sharegpt, conversations),
        lambda conversations: ({"messages": chat} for chat in conversations),
        lambda conversations: log_of(conversations, usage={"completion_tokens": "383"}),
        log_of,
    ],
    ids=["ShareGPT", "fine-tuning", "usage as a string", "no usage"],
)
def test_each_form_has_the_hit_rate_of_a_log_with_usage(cli, save, form):
    conversations = chats(4, 6)
    reference, result = (
        json.loads(cli("replay", save(records), "--model=Llama-3.1-70B", "--json").out)
        for records in (log_of(conversations, usage={"completion_tokens": 383}), form(conversations))
    )

    assert result["requests"] == 24
    assert result["hit_rate"] == reference["hit_rate"] > 0.7


def test_turns_have_the_prompts_of_the_requests_with_system_and_tools(read):
    (chat,) = chats(1, 4)
    system = {"role": "system", "content": "s" * 4000}
    requests = read({"messages": [system, *chat[:end]], "tools": TOOLS} for end in (1, 3, 5, 7)).recorded
    turns = read([sharegpt(chat, system=system["content"], tools=json.dumps([TOOLS[0]["function"]]))]).recorded

    assert [(turn.input_length, list(turn.hash_ids)) for turn in turns] == [
        (request.input_length, request.hash_ids) for request in requests
    ]
    assert turns[0].input_length > 3000
    assert [turn.output_length for turn in turns] == pytest.approx([383] * 4, abs=1)


def test_conversations_are_interleaved_at_a_request_a_second(read):
    lines = read(map(sharegpt, chats(LIVE_CONVERSATIONS, 3, size_bytes=20))).recorded
    steady = sorted(line.timestamp for line in lines if 400_000 <= line.timestamp < 600_000)

    assert lines[1].timestamp - lines[0].timestamp == 1000 * LIVE_CONVERSATIONS
    assert {later - earlier for earlier, later in pairwise(steady)} == {1000}


@pytest.mark.parametrize("size_bytes", [20, 2000])
@pytest.mark.parametrize(
    ("speakers", "requests"),
    [
        ("human function_call observation gpt", 2),
        ("human gpt function_call observation gpt", 2),
        ("gpt human gpt", 1),
        ("system Human Assistant Human", 2),
        ("human gpt human bing human chatgpt", 3),
    ],
)
def test_each_response_and_an_open_question_is_one_request(read, speakers, requests, size_bytes):
    turns = [{"from": speaker, "value": "x" * size_bytes} for speaker in speakers.split()]
    assert len(read([{"conversations": turns}]).recorded) == requests


def test_conversations_without_a_known_speaker_or_any_message_are_named(read):
    unknown = [{"from": speaker, "value": "Hi"} for speaker in ("Ann", "Bob") * 2]
    files = read([{"conversations": unknown}, {"conversations": []}])
    assert [remark.split()[:2] for remark in files.remarks] == [["conversations", "without"], ["logged", "requests"]]


@pytest.mark.parametrize(
    "fields", [{"timestamp": START_S}, {"max_tokens": 9}, {"continue_final_message": True}, {"output_tokens": 9}]
)
def test_logged_request_with_a_prefilled_response_is_one_request(read, fields):
    files = read([{"messages": chats(1, 3)[0], **fields}])

    assert len(files.recorded) == 1
    assert any("end with the assistant's message" in remark for remark in files.remarks)


def test_response_without_usage_is_measured_in_the_next_turn_in_any_order(read):
    (chat,) = chats(1, 3)
    chat[1]["content"] = "x" * 400
    chat[3]["content"] = "x" * 2000
    lines = read(reversed(log_of([chat]))).recorded

    assert [line.output_length for line in lines] == pytest.approx([308, 508, 108], abs=1)


def test_tools_that_are_not_json_are_refused(cli, save):
    ran = cli("replay", save([sharegpt(chats(1, 1)[0], tools="weigh(grain)")]))
    assert (ran.code, "line 1" in ran.err, "$.tools" in ran.err) == (2, True, True)


def test_memory_of_a_conversation_grows_with_its_length(save):
    def kept_bytes(turns):
        path = save([sharegpt(chats(1, turns)[0])])
        tracemalloc.start()
        try:
            files = TraceFiles([path])
            assert len(files.recorded) == turns
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert kept_bytes(1000) < 15 * kept_bytes(100)

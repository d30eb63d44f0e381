"""The request that ``warm`` and ``replay`` make of a data set's record."""

import json

import pytest

from kvmesh.prompts.records import logged_in

FUNCTION = {"name": "weigh", "parameters": {"type": "object"}}
TOOL = {"type": "function", "function": FUNCTION}
QUESTION = {"from": "human", "value": "Hi"}


def request_of(record):
    (logged,) = logged_in("", record)
    return logged.request


def test_system_tools_calls_and_results_become_a_chat_request():
    call = {"from": "function_call", "value": '{"name": "weigh", "arguments": {"grain": "Grünkern"}}'}
    turns = [QUESTION, call, {"from": "observation", "value": "3 kg"}]
    function = {"name": "weigh", "arguments": '{"grain": "Grünkern"}'}
    calls = [{"id": "call00000", "type": "function", "function": function}]

    assert request_of({"system": "You sell flour.", "tools": json.dumps([FUNCTION]), "conversations": turns}) == {
        "messages": [
            {"role": "system", "content": "You sell flour."},
            {"role": "user", "content": "Hi"},
            {"role": "assistant", "content": None, "tool_calls": calls},
            {"role": "tool", "content": "3 kg", "tool_call_id": "call00000"},
        ],
        "tools": [TOOL],
    }


@pytest.mark.parametrize("tools", [[TOOL], [FUNCTION], json.dumps([TOOL])])
def test_tools_are_read_in_each_form(tools):
    assert request_of({"conversations": [QUESTION], "tools": tools})["tools"] == [TOOL]


def test_tools_of_a_chat_may_be_a_json_string():
    assert request_of({"messages": [{"role": "user"}], "tools": json.dumps([FUNCTION])})["tools"] == [TOOL]


@pytest.mark.parametrize("tools", ["", "[]", None])
def test_empty_system_and_tools_are_left_out(tools):
    request = request_of({"conversations": [QUESTION], "system": "", "tools": tools})
    assert request == {"messages": [{"role": "user", "content": "Hi"}]}


def test_system_turn_replaces_the_records_system_prompt():
    request = request_of({"system": "a", "conversations": [{"from": "system", "value": "b"}, QUESTION]})
    assert [message["content"] for message in request["messages"]] == ["b", "Hi"]


def test_call_that_is_not_json_stays_the_assistants_text():
    request = request_of({"conversations": [QUESTION, {"from": "function_call", "value": "weigh(rye)"}]})
    assert request["messages"][1] == {"role": "assistant", "content": "weigh(rye)"}

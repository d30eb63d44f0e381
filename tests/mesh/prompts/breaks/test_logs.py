"""``kvmesh breaks`` on the request logs that users typically have: directories, LiteLLM payloads and HAR files."""

import json

import pytest

from kvmesh.cli.inputs.request_files import requests_in
from kvmesh.prompts.body import CHAT, MESSAGES, RESPONSES
from tests.mesh.cli.fakes import Cli
from tests.support import sessions
from tests.support.sessions import BY_PATH

APIS = (CHAT, RESPONSES, MESSAGES)


@pytest.fixture
def run(capsys, monkeypatch):
    return lambda *words: Cli(capsys, monkeypatch)("breaks", *map(str, words))


@pytest.fixture
def write(tmp_path):
    def write(*items, name="log"):
        (path := tmp_path / name).parent.mkdir(exist_ok=True)
        path.write_text("".join(json.dumps(item, indent=2 if len(items) == 1 else None) + "\n" for item in items))
        return path

    return write


@pytest.fixture
def found(run):
    return lambda path: [(row["request"], row["cause"]) for row in json.loads(run(path, "--json").out)["breaks"]]


def reordered(path):
    """Requests whose tools change their order in request 4."""
    return [body | {"tools": body["tools"][:: 1 if turn < 3 else -1]} for turn, body in enumerate(BY_PATH[path]())]


def litellm(path, body):
    """A request as LiteLLM 1.108 logs it: for /v1/messages without the system prompt, and with tools in chat format."""
    parameters = {name: body[name] for name in ("tools", "instructions") if name in body}
    if path == MESSAGES:
        functions = [{"name": tool["name"], "parameters": tool["input_schema"]} for tool in body["tools"]]
        parameters["tools"] = [{"type": "function", "function": function} for function in functions]

    call_type = {CHAT: "acompletion", RESPONSES: "aresponses", MESSAGES: "anthropic_messages"}[path]
    payload = {"call_type": call_type, "status": "success", "model": "hosted_vllm/m", "model_group": "m"}
    return payload | {"messages": body.get("messages") or body["input"], "model_parameters": parameters}


def har_entry(second, path, body, status=200):
    request = {"method": "POST", "url": f"http://localhost{path}?beta=true"}
    request |= {} if body is None else {"postData": {"text": json.dumps(body)}}
    return {"startedDateTime": f"2026-01-01T00:00:{second:02}Z", "request": request, "response": {"status": status}}


def har(entries):
    return {"log": {"version": "1.2", "entries": entries}}


@pytest.mark.parametrize("path", APIS)
def test_litellm_log_is_parsed_including_tool_definitions(write, found, path):
    payloads = [litellm(path, body) for body in reordered(path)]
    payloads.insert(1, payloads[4] | {"status": "failure"})
    payloads.insert(0, {"call_type": "aembedding", "messages": ["x"], "model_parameters": {}})
    assert found(write(*payloads)) == [(4, "tools_reordered")]


@pytest.mark.parametrize("path", APIS)
def test_har_entries_are_read_in_chronological_order(write, found, path):
    entries = [har_entry(second, path, body) for second, body in enumerate(reordered(path))]
    entries += [har_entry(1, path, {"messages": 1}, status=400), har_entry(1, f"{MESSAGES}/count_tokens", {})]
    entries.append({"request": {"method": "GET", "url": "http://localhost/v1/models"}})
    assert found(write(har(entries[::-1]))) == [(4, "tools_reordered")]


def test_request_reader_of_warm_and_explain_parses_litellm_and_har_logs(write):
    body = next(sessions.chat())
    for log in (write(litellm(CHAT, body), name="a"), write(har([har_entry(0, CHAT, body)]), name="b")):
        [request] = requests_in(log.read_text(), log).values()
        assert [request[name] for name in ("model", "tools", "messages")] == ["m", body["tools"], body["messages"]]


def test_log_directory_is_read_in_natural_filename_order(write, found, run, tmp_path):
    for number, body in zip((8, 9, 10, 11, 100), reordered(CHAT), strict=True):
        write({"timestamp": "", "request": body, "response": {}}, name=f"logs/openai-{number}.json")
    write({"theme": "dark"}, name="logs/settings.json")
    (tmp_path / "logs/image.png").write_bytes(b"\x89PNG\0\0\xff")
    (tmp_path / "logs/.hidden").write_text("x")

    assert found(tmp_path / "logs") == [(4, "tools_reordered")]
    assert "note: 2 files without readable requests skipped" in run(tmp_path / "logs").out


def test_corrupt_log_in_a_folder_and_empty_folder_are_errors(write, run, tmp_path):
    log = write(*sessions.chat(), name="logs/a.jsonl")
    log.write_text(log.read_text()[:-9])
    (tmp_path / "empty").mkdir()
    for folder, error in (("logs", "a.jsonl, line 5: invalid JSON"), ("empty", "no file in")):
        ran = run(tmp_path / folder)
        assert (ran.code, error in ran.err) == (2, True), ran.err


UNSEEN = {
    "no_system": [litellm(MESSAGES, body) for body in sessions.messages()],
    "no_settings": [litellm(CHAT, body) for body in sessions.chat()],
    "no_tools": [{"call_type": "acompletion", "messages": body["messages"]} for body in sessions.chat()],
    "redacted": [litellm(CHAT, {"messages": [{"role": "user", "content": "redacted-by-litellm"}]})] * 5,
    "no_body": [har([har_entry(second, CHAT, None) for second in range(5)])],
    "no_messages": list(sessions.completions()),
    "stored_history": [{"model": "m", "input": "go on", "previous_response_id": "resp_1"}] * 5,
}


@pytest.mark.parametrize("gap", UNSEEN)
def test_report_notes_request_parts_that_the_log_omits_as_unchecked(write, run, gap):
    log = write(*UNSEEN[gap])
    [unseen] = json.loads(run(log, "--json").out)["unseen"]
    assert (unseen["gap"], unseen["requests"]) == (gap, 5)

    out = run(log).out
    is_compared = gap in ("no_system", "no_settings", "no_tools")
    assert ("in the parts that could be read" if is_compared else "nothing could be compared") in out
    assert f"note: 5 requests: {unseen['why']}" in " ".join(out.split())
    assert max(map(len, out.splitlines())) <= 80


@pytest.mark.parametrize("path", APIS)
def test_append_only_chat_reports_no_prefix_breaks_with_chat_template_caveat(write, run, path):
    out = run(write(*BY_PATH[path]())).out
    assert "5 requests; 4 continue a chat\n\nno prefix breaks were found in the requests" in out
    assert "does not show what the chat template does" in out


def test_anthropic_billing_header_in_chat_system_prompt_is_not_a_prefix_break(write, found):
    bodies = list(sessions.chat())
    for turn, body in enumerate(bodies):
        lines = (f"x-anthropic-billing-header: cch={turn};", body["messages"][0]["content"])
        body["messages"][0] = {"role": "system", "content": [{"type": "text", "text": line} for line in lines]}
    assert found(write(*bodies)) == []


@pytest.mark.parametrize("changed", [1, 2], ids=["a namespace", "a custom tool"])
def test_tool_change_is_detected_for_each_responses_api_tool_type(write, found, changed):
    bodies = json.loads(json.dumps(list(sessions.responses())))
    for body in bodies[3:]:
        tool = body["tools"][changed]
        tool.get("tools", [tool])[0]["description"] = "another"
    assert found(write(*bodies)) == [(4, "tools_changed")]


def test_appended_system_message_is_reported_as_template_dependent_prefix_break(write, found, run):
    log = write(*sessions.messages(turns=3, reminds=True))
    assert found(log) == [(2, "system_appended"), (3, "system_appended")]
    assert "a break only if the template" in run(log).out


def test_same_chat_history_sent_without_tools_is_classified_as_compaction(write, found):
    *bodies, last = sessions.chat()
    assert found(write(*bodies, {"model": "m", "messages": last["messages"]})) == [(5, "history_compacted")]

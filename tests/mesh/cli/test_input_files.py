"""The input formats and encodings that `warm`, `replay`, `check` and `keys` accept, and sanitizing terminal output."""

import base64
import gzip
import io
import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.cli import gossipkeys
from kvmesh.cli.check import _questions
from kvmesh.cli.entry import main
from kvmesh.cli.inputs import files
from kvmesh.cli.inputs.request_files import DocumentFile
from kvmesh.cli.output.printing import print_json, print_line, print_note
from kvmesh.client.warm import _one_token
from tests.mesh.cli.input_formats import FORMS, SAVED

HELLO = [{"role": "user", "content": "Grüße"}]
CHAT = {"model": "m", "messages": HELLO}


def save(tmp_path, name, data):
    (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    return tmp_path / name


def documents(path, form="auto"):
    with ExitStack() as stack:
        return [document for _, document in DocumentFile(path, form, stack)]


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", ["log.jsonl", "LOG.JSONL", "log.json", "log.jsonl.txt", "log"])
def test_request_file_format_is_detected_from_content(tmp_path, saved, form, name):
    assert documents(save(tmp_path, name, SAVED[saved](FORMS[form]([CHAT, CHAT])))) == [CHAT, CHAT]


@pytest.mark.parametrize(
    "item",
    [
        CHAT,
        {"custom_id": "1", "url": "/v1/chat/completions", "body": CHAT},
        {"custom_id": "1", "params": CHAT},
        {"id": "c", "conversations": [{"from": "human", "value": "Grüße"}]},
    ],
)
def test_single_request_is_detected_in_each_supported_json_wrapper(tmp_path, item):
    assert [document["messages"] for document in documents(save(tmp_path, "a.json", json.dumps(item, indent=1)))] == [
        HELLO
    ]


@pytest.mark.parametrize(
    "text",
    ['{"openapi": "3.1"}', "[1, 2]", "[]", "[a link](x)", '[{"instruction": "a", "input": "b"}]', '{"messages": ["a"]}',
     "[" * 5000],
)  # fmt: skip
def test_json_file_without_requests_is_read_as_plain_text(tmp_path, text):
    assert documents(save(tmp_path, "a.json", text)) == [text]


def test_ambiguous_file_is_rejected_unless_format_is_given(tmp_path):
    path = save(tmp_path, "a.json", text := json.dumps([CHAT, {"url": "/v1/embeddings", "body": {"input": "x"}}]))
    with pytest.raises(SettingsError, match="item 2 is not a request, but others are: pass --format"):
        documents(path)
    assert (documents(path, "text"), documents(path, "requests")) == ([text], [CHAT, {}])


@pytest.mark.parametrize("first", [CHAT, {"level": "info"}])
def test_logged_object_that_is_no_request_does_not_hide_later_requests(tmp_path, first):
    path = save(tmp_path, "a.jsonl", FORMS["lines"]([first, {"level": "info"}, CHAT]))
    assert documents(path)[1:] == [{}, CHAT]


def test_lines_that_a_log_gets_after_its_check_are_left_out(tmp_path):
    text = FORMS["lines"]([CHAT, CHAT])
    with ExitStack() as stack:
        log = DocumentFile(save(tmp_path, "a.jsonl", text), "auto", stack)
        save(tmp_path, "a.jsonl", text + '{"model": "m", "mess')
        assert [document for _, document in log] == [CHAT, CHAT]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"%PDF-1.4\n1 0 obj", "a PDF: extract its text"),
        (b"PK\x03\x04\x14\x00", "ZIP"),
        (gzip.compress(b"text" * 100)[:-9], "damaged or incomplete"),
        (gzip.compress(b" " * 20_000), "unpacks to more than"),
        (json.dumps(CHAT) + '\n{"model": "m", "mess', "line 2: invalid JSON"),
        (json.dumps([CHAT, CHAT], indent=1)[:-9], "invalid JSON"),
        (json.dumps(CHAT) + "\n" + "[" * 50_000, "line 2: invalid JSON: it is nested too deeply"),
    ],
    ids=lambda value: "file" if isinstance(value, bytes) else None,  # gzip writes the time into its header
)
def test_unreadable_file_error_names_cause(tmp_path, monkeypatch, data, said):
    monkeypatch.setattr(files, "UNPACKED_BYTES_MAX", 10_000)
    with pytest.raises(SettingsError, match=said):
        documents(save(tmp_path, "a.txt", data))


@pytest.mark.parametrize(
    ("request_", "path", "fields"),
    [
        (CHAT, "/v1/chat/completions", {"messages": [{"role": "system", "content": "S"}, *HELLO], "max_tokens": 1}),
        (CHAT | {"system": "own"}, "/v1/messages", {"system": "own", "messages": HELLO, "max_tokens": 1}),
        (CHAT | {"tools": [{"input_schema": {}}]}, "/v1/messages", {"system": "S"}),
        ({"input": "x", "background": True}, "/v1/responses", {"instructions": "S", "max_output_tokens": 1}),
    ],
)
def test_warm_up_request_uses_the_api_endpoint_that_matches_its_format(request_, path, fields):
    found, body = _one_token(request_, "S")
    assert (found, {name: body[name] for name in fields}, "background" in body) == (path, fields, False)


@pytest.mark.parametrize(
    ("thinking", "sent"),
    [
        ({"type": "enabled", "budget_tokens": 8000}, {"type": "adaptive"}),
        ({"type": "adaptive"}, {"type": "adaptive"}),
        ({"type": "disabled"}, {"type": "disabled"}),
    ],
)
def test_warm_up_request_has_no_thinking_budget_but_the_same_prompt(thinking, sent):
    _, body = _one_token({"system": "own", "messages": HELLO, "max_tokens": 32000, "thinking": thinking}, "")
    assert body == {"system": "own", "messages": HELLO, "max_tokens": 1, "thinking": sent}


@pytest.mark.parametrize("prompt", [{"prompt": "x"}, {"messages": HELLO}])
def test_warm_up_request_has_no_field_that_needs_a_removed_one(prompt):
    logprobs = {"logprobs": True, "top_logprobs": 2, "logprob_token_ids": [1, 2]}
    others = {"stream": True, "stream_options": {}, "n": 4, "use_beam_search": True, "min_tokens": 9}
    assert _one_token(prompt | logprobs | others, "")[1] == prompt | {"max_tokens": 1}


def trace(block=512, step=100.0, ids=lambda number: [0, 1, 100 + number], start=0):
    return [
        {"timestamp": start + number * step, "input_length": 3 * block - 3, "output_length": 9, "hash_ids": ids(number)}
        for number in range(100)
    ]


def replay(tmp_path, capsys, data, *flags):
    code = main(["replay", str(save(tmp_path, "trace", data)), "--json", "--model=Llama-3.1-70B", *flags])
    out, err = capsys.readouterr()
    return json.loads(out) if not code else None, err


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("form", FORMS)
def test_replay_reports_duration_and_chunk_size_for_each_trace_format(tmp_path, capsys, saved, form):
    document, notes = replay(tmp_path, capsys, SAVED[saved](FORMS[form](trace())))
    assert (document["trace"], notes) == ({"duration_s": 9.9, "chunk_tokens": 512}, "")


def test_replay_infers_trace_block_size_unless_chunk_tokens_is_given(tmp_path, capsys):
    text = json.dumps(trace(16))
    found, notes = replay(tmp_path, capsys, text)
    assert "using --chunk-tokens 16" in notes
    assert (found, "") == replay(tmp_path, capsys, text, "--chunk-tokens", "16")
    found, notes = replay(tmp_path, capsys, text, "--chunk-tokens", "512")
    assert (found["trace"]["chunk_tokens"], "it would fit --chunk-tokens 16" in notes) == (512, True)


@pytest.mark.long
@pytest.mark.parametrize(("step", "start"), [(0.5, 0), (60, 1.7e9)])
def test_replay_warns_if_timestamps_look_like_seconds(tmp_path, capsys, step, start):
    text = json.dumps(trace(step=step, start=start))
    assert "pass --time-unit s" in replay(tmp_path, capsys, text)[1]
    found, notes = replay(tmp_path, capsys, text, "--time-unit", "s")
    assert (found["trace"]["duration_s"], notes) == (99 * step, "")


def test_replay_treats_same_block_id_after_different_prefixes_as_distinct(tmp_path, capsys):
    found, notes = replay(tmp_path, capsys, json.dumps(trace(ids=lambda number: [number % 50, 100 + number // 50, 7])))
    assert (found["unbounded_hit_rate"], "after different prefixes" in notes) == (50 / 300, True)


@pytest.mark.parametrize(
    ("text", "said"),
    [("TIMESTAMP,ContextTokens\n1,2\n", "is CSV: a trace is"), ('{"text": "a"}', "hash_ids"), ("[" * 50_000, "nested")],
)
def test_replay_describes_trace_format_on_error(tmp_path, capsys, text, said):
    assert said in replay(tmp_path, capsys, text)[1]


@pytest.mark.parametrize("command", [["breaks"], ["replay", "--nodes=1"], ["locate", "--tokens=a.jsonl", "--space"]])
@pytest.mark.parametrize("depth", [1001, 20_000])
def test_valid_json_beyond_the_depth_limit_is_rejected(tmp_path, capsys, monkeypatch, command, depth):
    monkeypatch.chdir(tmp_path)
    line = json.dumps(CHAT | {"tools": "DEEP"}).replace('"DEEP"', "[" * depth + "]" * depth)
    assert main([*command, str(save(tmp_path, "a.jsonl", f"{line}\n"))]) == 2
    assert "nested too deeply" in capsys.readouterr().err


def test_brackets_in_texts_and_side_by_side_are_no_depth():
    document = {"code": '\\"' + "[" * 5000, "items": [[]] * 5000}
    assert files.parse_json(json.dumps(document)) == document


def test_deeply_nested_config_is_rejected(tmp_path, capsys):
    assert main(["agent", "--config", str(save(tmp_path, "a.toml", f"join = {'[' * 5000}{']' * 5000}"))]) == 2
    assert "nested too deeply" in capsys.readouterr().err


@pytest.mark.parametrize("form", FORMS)
def test_check_command_reads_questions_from_eval_datasets_and_spreadsheets(tmp_path, capsys, form):
    items = [
        {"question": "a", "answers": ["38 euros", "38"]}, {"Question": "b", "Answer ": 38, "id": 7},
        {"question": "c", "answers": {"text": ["x"], "answer_start": [4]}}, {"question": "d", "answer": " "},
    ]  # fmt: skip
    found = _questions(save(tmp_path, "q", FORMS[form](items)))
    assert [(question.answer, *question.other_answers) for question in found] == [
        ("38 euros", "38"),
        ("38",),
        ("x",),
        ("",),
    ]
    assert "ignoring 'id'" in capsys.readouterr().err
    with pytest.raises(SettingsError, match="has no questions"):
        _questions(save(tmp_path, "q", "\n"))


def test_answer_matching_ignores_whitespace_differences():
    from kvmesh.engines.transformers.splice.check import has_fact

    assert has_fact("It is 38\N{NO-BREAK SPACE}euros.", " 38 euros ")


@pytest.mark.parametrize("source", ["stdin", "named pipe"])
@pytest.mark.parametrize("command", ["replay", "breaks"])
def test_pipe_gives_the_result_of_a_file(tmp_path, capsys, monkeypatch, command, source):
    items = trace()[:5] if command == "replay" else [CHAT] * 5
    data = "".join(f"{json.dumps(item)}\n" for item in items).encode()

    def result(path):
        assert main([command, str(path), "--json", *["--model=Llama-3.1-70B"] * (command == "replay")]) == 0
        return json.loads(capsys.readouterr().out)

    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    with open(reading) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        piped = result("-" if source == "stdin" else f"/dev/fd/{reading}")

    assert piped["requests"] == result(save(tmp_path, "file", data))["requests"] == 5


@pytest.mark.parametrize("saved", SAVED)
def test_stdin_is_decoded_the_same_way_as_files(monkeypatch, saved):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(SAVED[saved]("Grüße"))))
    assert files.read_text(Path("-"), "--text") == "Grüße"


@pytest.mark.parametrize(("text", "expected"), [("Grüße", ["Grüße"]), (FORMS["lines"]([CHAT] * 2), [CHAT] * 2)])
def test_documents_on_stdin_are_still_there_after_their_check(monkeypatch, text, expected):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert documents(Path("-")) == expected


def test_keys_command_reads_key_file_format_on_stdin_but_rejects_multiple_keys(monkeypatch):
    def key(*keys):
        text = "# gossip keys of kvmesh, the primary first\n" + "".join(
            f"{base64.b64encode(key).decode()}\n" for key in keys
        )
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return gossipkeys._key("remove", "-")

    assert key(bytes(range(32))) == bytes(range(32))
    with pytest.raises(SettingsError, match="stdin has 2 keys"):
        key(bytes(range(32)), bytes(range(1, 33)))


def test_no_escape_code_reaches_the_terminal(capsys):
    evil = "\x1b]0;title\x07\x9b2J"
    print_note(evil)
    print_line(evil)
    main(["replay", evil])
    out, err = capsys.readouterr()
    print_json(evil)
    document = capsys.readouterr().out
    assert (out + err + document).replace("\n", "").isprintable()
    assert json.loads(document) == evil

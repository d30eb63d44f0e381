"""Parsing `--space` files, `--tokens` files and chunk keys. Each error message names the file and the field."""

import io
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvmesh.base.errors import CallerError, NamespaceError, SettingsError
from kvmesh.cli.flags.options import read_chunks
from kvmesh.cli.inputs.files import parse_key, read_chain, read_space, read_space_and_chain, read_tokens
from kvmesh.keys.descriptions import describe
from kvmesh.keys.namespace import Namespace, TensorSpec
from tests.mesh.cli.fakes import SPACE


def written(tmp_path: Path, document: Any, name: str = "space.json") -> Path:
    path = tmp_path / name
    path.write_text(document if isinstance(document, str) else json.dumps(document))
    return path


def test_space_json_file_is_parsed_into_a_namespace(tmp_path: Path):
    assert read_space(written(tmp_path, SPACE)) == Namespace(**SPACE)
    tensors = {"k": {"dtype": "int8", "shape": [2, 3]}, "v": {"dtype": "float32", "shape": [5]}}
    full = {**SPACE, "layout": "x", "shard": [1, 2], "tenant": "t", "tensors": tensors}
    space = read_space(written(tmp_path, full))
    assert space.shard == (1, 2)
    assert space.tensors == {"k": TensorSpec("int8", (2, 3)), "v": TensorSpec("float32", (5,))}


@pytest.mark.parametrize(
    ("document", "sentence"),
    [
        ({**SPACE, "modle": "m", "x": 1}, "unknown field `modle`"),
        ({"model": "m", "dtype": "float32"}, "missing required field `revision`"),
        ({**SPACE, "layers": "1"}, "Expected `int`, got `str` - at `$.layers`"),
        ({**SPACE, "shard": 1}, "got `int` - at `$.shard`"),
        ({**SPACE, "tensors": []}, "Expected `object`, got `array` - at `$.tensors`"),
        ({**SPACE, "tensors": {"k": {"dtype": "int8"}}}, "missing required field `shape`"),
        ({**SPACE, "tensors": {"k": {"dtype": "int8", "shape": [0]}}}, "must be one or more positive sizes"),
        ({**SPACE, "tensors": {"k": {"dtype": "int3", "shape": [1]}}}, "dtype 'int3' is not known"),
        ({**SPACE, "tensors": {"k": {"dtype": "int8", "shape": [1], "x": 1}}}, "unknown field `x`"),
        ([], "Expected `object`, got `array`"),
        ("{", "is not JSON"),
        (" ", "is not JSON: it is empty"),
        (json.dumps(SPACE)[:-1] + ', "layers": 9}', "field 'layers' is given twice"),
        ('{"tensors": {"k": {"dtype": "int8", "dtype": "int8", "shape": [1]}}}', "field 'dtype' is given twice"),
        ('{"layers": NaN}', "NaN is not a number"),
        ("\x00", "is not JSON"),
        ("[" * 100_000, "is not JSON"),
    ],
)
def test_invalid_namespace_file_error_names_the_file_and_the_problem(tmp_path: Path, document: Any, sentence: str):
    path = written(tmp_path, document)
    with pytest.raises(CallerError) as caught:
        read_space(path)
    assert sentence in str(caught.value)
    assert str(path) in str(caught.value)


def test_tokens_come_from_a_file_or_stdin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    assert read_tokens(written(tmp_path, [1, 2.0, 3])) == [1, 2, 3]
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[4, 5]")))
    assert read_tokens(Path("-")) == [4, 5]
    with pytest.raises(SettingsError, match="must be a JSON list of token ids"):
        read_tokens(written(tmp_path, {"tokens": []}))
    with pytest.raises(SettingsError, match=r"cannot read --tokens .*: No such file"):
        read_tokens(tmp_path / "none.json")


@pytest.mark.parametrize(
    ("token", "shown"), [(True, "bool"), (None, "null"), (1.5, "float"), ("7", "str"), ([1], "array")]
)
def test_invalid_token_id_is_named_with_position(tmp_path: Path, token: Any, shown: str):
    with pytest.raises(SettingsError) as caught:
        read_tokens(written(tmp_path, [5, token]))
    assert f"got `{shown}` - at `$[1]`" in str(caught.value)


def test_files_may_have_a_byte_order_mark(tmp_path: Path):
    (tmp_path / "space.json").write_text(json.dumps(SPACE), encoding="utf-8-sig")
    (tmp_path / "t.json").write_text("[1, 2]", encoding="utf-16")
    assert read_space(tmp_path / "space.json") == Namespace(**SPACE)
    assert read_tokens(tmp_path / "t.json") == [1, 2]


def test_chunk_keys_from_token_file_cover_only_whole_chunks(tmp_path: Path):
    space = written(tmp_path, SPACE)
    tokens = written(tmp_path, list(range(20)), "t.json")
    assert read_chain(tokens, space, None) == Namespace(**SPACE).chain(list(range(16)))
    with pytest.raises(SettingsError, match="has 7 tokens, less than one chunk of 8"):
        read_space_and_chain(written(tmp_path, list(range(7)), "t.json"), space)
    with pytest.raises(NamespaceError, match=r"--tokens .*t.json: token ids must be integers"):
        read_space_and_chain(written(tmp_path, [-1] * 8, "t.json"), space)


def test_chunks_are_selected_by_either_tokens_or_keys(tmp_path: Path):
    key = bytes(range(32))
    assert read_chain(None, None, [key.hex(), key.hex().upper()]) == [key, key]
    with pytest.raises(SettingsError, match="--key excludes"):
        read_chain(tmp_path, None, [key.hex()])
    for tokens, space in ((None, None), (tmp_path, None), (None, tmp_path)):
        with pytest.raises(SettingsError, match="select the chunks"):
            read_chain(tokens, space, [])


def test_namespace_defaults_to_the_one_an_engine_reports(tmp_path: Path):
    tokens, space = written(tmp_path, list(range(20)), "t.json"), Namespace(**SPACE)
    client = SimpleNamespace(models=lambda: {"chat": space, "other": Namespace(**{**SPACE, "model": "other"})})
    assert read_chunks(tokens, None, None, "chat")(client) == space.chain(list(range(16)))
    with pytest.raises(SettingsError, match="give --model: the engines there serve 'chat', 'other'"):
        read_chunks(tokens, None, None, None)(client)
    with pytest.raises(SettingsError, match="select the chunks"):
        read_chunks(None, None, None, "chat")


def test_mutating_commands_refuse_a_model_split_across_several_namespaces(tmp_path: Path):
    """Pinning the chunks of only one worker, or of only some layers, would be useless without the rest."""
    tokens = written(tmp_path, list(range(20)), "t.json")
    layout = "vllm 0.32 {} cuda {} block 16 cache auto{}"
    mine = replace(Namespace(**SPACE), layout=layout.format("FLASH_ATTN", "FullAttentionSpec", ""))
    others = {
        "none": replace(mine, revision="others", layout="torch"),
        "another GPU's": replace(mine, layout=layout.format("FLASHINFER", "FullAttentionSpec", "")),
        "windows": replace(mine, layout=layout.format("FLASH_ATTN", "SlidingWindowSpec", " reach 511")),
        "stage": replace(mine, layout=f"{mine.layout} stage 1/2"),
    }

    def change(space: Namespace, other: Namespace) -> list[bytes]:
        known = {"namespaces": [{"model": "", "id": "0"}, describe(space), describe(other)]}
        client = SimpleNamespace(models=lambda: {"chat": space}, map=lambda: known)
        return read_chunks(tokens, None, None, None, changes=True)(client)

    for name in ("none", "another GPU's"):
        assert change(mine, others[name]) == mine.chain(list(range(16)))
    for space, other in ((mine, others["windows"]), (mine, others["stage"]), (replace(mine, shard=(0, 2)), mine)):
        with pytest.raises(SettingsError, match="has a namespace per worker and layer type"):
            change(space, other)


@pytest.mark.parametrize("text", ["", "00", "0" * 63, "0" * 66, "g" * 64])
def test_invalid_chunk_key_is_refused(text: str):
    with pytest.raises(SettingsError, match="is not a chunk key: write 64 hex digits"):
        parse_key(text)

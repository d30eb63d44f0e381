"""Counting JSON without decoding it gives what a parser finds, wherever its blocks end."""

import asyncio
import json
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.prompts import json_shape
from kvmesh.prompts.json_shape import TOKEN_IDS_DEPTH, TOO_MANY_FIELDS, is_surely_small, shape_of

TEXTS = st.text('"\\{}[],: aé\n', max_size=8)
VALUES = st.recursive(
    st.none() | st.integers() | st.sampled_from([float("inf"), 1.5]) | TEXTS,
    lambda values: st.lists(values, max_size=4) | st.dictionaries(TEXTS, values, max_size=4),
    max_leaves=20,
)


def counts_of(value, depth=1):
    """(containers, values, token ids)"""
    if not isinstance(value, list | dict):
        return 0, isinstance(value, str), 0

    commas = max(len(value) - 1, 0)
    own = (1, 0, commas) if depth <= TOKEN_IDS_DEPTH else (1, commas, 0)
    children = [*value, *value.values()] if isinstance(value, dict) else value
    return tuple(map(sum, zip(own, *(counts_of(child, depth + 1) for child in children), strict=True)))


@given(st.dictionaries(TEXTS, VALUES, max_size=5), st.integers(1, 40), st.sampled_from([None, 1]), st.booleans())
def test_counts_and_fields_are_those_of_a_parser(document, block_bytes, indent, is_ascii):
    text = json.dumps(document, indent=indent, ensure_ascii=is_ascii).encode()
    with mock.patch.object(json_shape, "BLOCK_BYTES", block_bytes):
        shape = asyncio.run(shape_of(text))

    assert (shape.containers, shape.values, shape.token_ids) == counts_of(document)
    assert {name: json.loads(bytes(value)) for name, value in shape.fields(text).items()} == document


@pytest.mark.parametrize("text", [b"", b"[]", b'{"a":1', b'{"a":1}{"b":2}', b'{"a":1,}', b"{a:1}", b'{"a"b:1}', b"}{"])
def test_anything_but_one_object_has_no_fields(text):
    assert asyncio.run(shape_of(text)).fields(text) is None


@pytest.mark.parametrize(
    ("item", "count", "excess"),
    [
        (b"{}", json_shape.CONTAINERS_MAX, "objects and lists"),
        (b'""', json_shape.VALUES_MAX, "JSON values"),
        (b"1", json_shape.TOKEN_IDS_MAX + 2, "token ids"),
    ],
)
def test_each_limit_is_named_and_never_missed_by_the_quick_count(item, count, excess):
    def text_of(count):
        return b'{"a":[' + b",".join([item] * count) + b"]}"

    assert excess in asyncio.run(shape_of(text_of(count))).excess
    assert not asyncio.run(is_surely_small(text_of(count)))
    assert not asyncio.run(shape_of(text_of(count - 2))).excess


def test_size_alone_is_a_limit(monkeypatch):
    monkeypatch.setattr(json_shape, "BYTES_MAX", 1 << 20)
    text = b'{"model":"m","a":"' + b"w" * (1 << 20) + b'"}'
    shape = asyncio.run(shape_of(text))

    assert not asyncio.run(is_surely_small(text))
    assert (shape.excess, bytes(shape.fields(text)["model"])) == ("more than 1 MiB of JSON", b'"m"')


def test_count_stops_at_too_many_fields():
    text = json.dumps(dict.fromkeys(range(400_000), 0)).encode()
    shape = asyncio.run(shape_of(text))

    assert (shape.excess, shape.fields(text)) == (TOO_MANY_FIELDS, None)
    assert len(shape.separators) < 3 * json_shape.FIELDS_MAX

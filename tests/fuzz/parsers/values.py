"""Generates JSON values and typed messages, often at the edges of what their types allow."""

from __future__ import annotations

import functools
import inspect
import math
import operator
import re
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

import msgspec
from msgspec import inspect as types

from .choices import Choices

TEXTS = ["", "a", "m", "é", "😀", "\0", "\n", "\x1b[2J", "<b>", "data:", "../..", "a" * 300, "word " * 500, "-kvmesh-"]
INTEGERS = [0, 1, -1, 2, 7, 255, 256, 4096, 2**31, 2**32, 2**40 - 1, 2**62 - 1, 2**63 - 1, -(2**63)]
FINITE_FLOATS = [0.0, 0.01, 0.5, -1.0, 1e-30, 3600.0, 1e30, 5e-324, 1.7e308]
FLOATS = [*FINITE_FLOATS, math.inf, -math.inf, math.nan]
BYTE_LENGTHS = [0, 12, 16, 32, 33, 64, 1024]

Known = Mapping[str, Sequence[Any]]
"""Values that get a message past the first checks, by the name of their field. ``name[]`` is an item of that field."""


def words_in(*modules: ModuleType) -> list[str]:
    """The short string constants in the source of `modules`: among them are the fields that these look for."""
    source = "".join(map(inspect.getsource, modules))
    return sorted(set(re.findall(r'"([A-Za-z_.]{2,28})"', source)))


def any_json(choices: Choices, words: Sequence[str], depth: int = 3) -> Any:
    """A JSON value whose keys, and some of whose strings, are from `words`."""
    kind = choices.of(("scalar", "scalar", "list", "object")) if depth else "scalar"
    if kind == "list":
        return choices.some(lambda: any_json(choices, words, depth - 1))
    if kind == "object":
        return dict(choices.some(lambda: (choices.of(words), any_json(choices, words, depth - 1))))

    scalars = choices.of((words, TEXTS, INTEGERS, FINITE_FLOATS, (None, True, False)))
    return choices.of(scalars)


def changed_json(choices: Choices, value: Any, words: Sequence[str]) -> Any:
    """A copy of `value` with one part replaced, added or removed."""
    has_parts = isinstance(value, dict | list) and value
    if not has_parts or choices.one_in(8):
        return any_json(choices, words)

    copy = value.copy()
    index = choices.of(list(copy)) if isinstance(copy, dict) else choices.below(len(copy))
    if choices.one_in(6):
        del copy[index]
    elif isinstance(copy, dict) and choices.one_in(5):
        copy[choices.of(words)] = any_json(choices, words)
    else:
        copy[index] = changed_json(choices, copy[index], words)
    return copy


def typed(choices: Choices, kind: Any, known: Known) -> Any:
    """A value of the type `kind`, such as a union of messages."""
    return _value(choices, _type_info(kind), known, "")


_type_info = functools.cache(types.type_info)


def _value(choices: Choices, kind: types.Type, known: Known, name: str) -> Any:
    if name in known and not choices.one_in(6):
        return choices.of(known[name])

    def fields() -> dict[str, Any]:
        return {field.name: _value(choices, field.type, known, field.name) for field in kind.fields}

    match kind:
        case types.Metadata():
            return _value(choices, kind.type, known, "")
        case types.UnionType():
            return _value(choices, choices.of(kind.types), known, "")
        case types.StructType():
            return kind.cls(**fields())
        case types.NamedTupleType():
            return list(fields().values())
        case types.DataclassType():
            return fields()
        case types.TupleType():
            return tuple(_value(choices, item, known, "") for item in kind.item_types)
        case types.CollectionType():
            return tuple(choices.some(lambda: _value(choices, kind.item_type, known, f"{name}[]")))
        case types.DictType():
            keys = choices.some(lambda: _value(choices, kind.key_type, known, ""))
            return {key: _value(choices, kind.value_type, known, f"{name}[]") for key in keys}
    return _scalar(choices, kind)


def _scalar(choices: Choices, kind: types.Type) -> Any:
    match kind:
        case types.IntType():
            return _number(choices, kind, INTEGERS)
        case types.FloatType():
            return _number(choices, kind, FLOATS)
        case types.StrType():
            return choices.of(TEXTS)[: kind.max_length]
        case types.BytesType():
            length = max(choices.of(BYTE_LENGTHS), kind.min_length or 0)
            return (bytes([choices.below(256)]) * length)[: kind.max_length]
        case types.LiteralType():
            return choices.of(kind.values)
        case types.EnumType():
            return choices.of(list(kind.cls))
        case types.BoolType():
            return choices.one_in(2)
        case types.RawType():
            return msgspec.Raw(b"null")
    return None


def _number(choices: Choices, kind: types.IntType | types.FloatType, numbers: Sequence[float]) -> float:
    allowed = [*numbers, *(edge for edge in (kind.ge, kind.le) if edge is not None)]
    for comparison in ("gt", "ge", "lt", "le"):
        bound = getattr(kind, comparison)
        if bound is not None:
            allowed = [number for number in allowed if getattr(operator, comparison)(number, bound)]
    return choices.of(allowed)

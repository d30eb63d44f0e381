"""The base class of all queries, and how a query gets a new field.

Append the field with a default, raise `PROTOCOL_LEVEL`, and list the field in the query's `added_fields`. Nodes with a
level ignore trailing fields that they do not know. Those up to 0.5.0 have level 0, and reject them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import msgspec


class AddedField(NamedTuple):
    """A trailing field that nodes know from this `level` on. `encode` leaves it out for the others."""

    level: int
    is_binding: bool = False
    """Ignoring it would give a wrong result, as in a purge. A query that sets it is not sent to the others at all."""


class Query(msgspec.Struct, frozen=True, array_like=True):
    """A tagged msgpack array."""

    added_fields: ClassVar[Mapping[str, AddedField]] = {}

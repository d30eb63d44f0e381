"""The base class of all queries."""

from __future__ import annotations

import msgspec


class Query(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass

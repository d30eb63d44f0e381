"""Checks the settings that users write into an engine's flags."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

type Kinds = dict[str, type | tuple[type, ...]]
"""The allowed type or types of each setting, by its name."""
COMMON: Kinds = {"socket": str, "model": str, "revision": str, "tenant": str, "deadline_s": (int, float)}


def check_settings(given: Mapping[str, Any], kinds: Kinds, config: str) -> dict[str, Any]:
    """A copy of `given`. Raises `ValueError` for an unknown setting or an invalid value. `config`: the flag that has
    the settings, for error messages."""
    for name, value in given.items():
        if name not in kinds:
            raise ValueError(f"{config} has the unknown setting {name!r}; valid: {', '.join(kinds)}")
        if not isinstance(value, kinds[name]) or isinstance(value, bool) != (kinds[name] is bool):
            raise ValueError(f"{config}: {name!r} cannot be {value!r}")

    if given.get("deadline_s", 0) < 0:
        raise ValueError(f"{config}: 'deadline_s' must be 0 or more seconds")
    return dict(given)

"""Lets SECONDS flags take ``30s`` or ``10m`` and SHARE flags ``50%``, also in the environment and in TOML files."""

from __future__ import annotations

from typing import Any

from typer.core import TyperOption

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import parse_duration


def accept_units(option: TyperOption) -> None:
    """Convert the option's text to a number before typer checks its range."""
    process = option.process_value

    def process_value(ctx: Any, value: Any) -> Any:
        if isinstance(value, str):
            value = _number(value, option)
        return process(ctx, value)

    if option.metavar in ("SECONDS", "SHARE"):
        option.process_value = process_value  # type: ignore[method-assign]


def _number(text: str, option: TyperOption) -> float:
    is_percent = option.metavar == "SHARE" and text.rstrip().endswith("%")
    try:
        if is_percent:
            return float(text.rstrip()[:-1]) / 100
        return float(text)
    except ValueError:
        if option.metavar == "SHARE":
            raise SettingsError(f"{option.opts[0]} {text!r} is not a share: write for example 50% or 0.5") from None
    return parse_duration(text, flag=option.opts[0])

"""Turns the import error for a missing engine package into a message that says which pip extra to install."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvmesh.settings import install_command


@contextmanager
def needs(package: str) -> Iterator[None]:
    """Use this around an import that needs `package`. If that is not installed, the error names the extra to
    install."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name != package:
            raise
        raise ModuleNotFoundError(
            f"kvmesh.engines.{package} needs {package}, which is not installed here: {install_command(package)}",
            name=package,
        ) from None

"""Turns the import error for a missing optional package into a message that says which pip extra to install."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

PACKAGES: Final = {
    "torch": ("torch", "safetensors"),
    "transformers": ("transformers", "torch", "safetensors"),
    "vllm": ("vllm",),
    "sglang": ("sglang",),
}
"""The packages that each extra brings."""


def install_command(extra: str) -> str:
    """The pip command that installs an optional extra of kvmesh.

    It installs from git, because kvmesh is not on PyPI, where anybody could register the name.
    """
    return f'pip install "kvmesh[{extra}] @ git+<the address you cloned from>"'


@contextmanager
def needs(extra: str) -> Iterator[None]:
    """Use this around code that imports the packages of `extra`. If one is not installed, the error names the extra."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in PACKAGES[extra]:
            raise
        raise ModuleNotFoundError(
            f"this needs {error.name}, which is not installed here: {install_command(extra)}", name=error.name
        ) from None

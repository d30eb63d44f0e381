"""Checks the installed software. Versions come from package metadata, so no large package is imported."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from importlib.metadata import PackageNotFoundError, version

from kvmesh.cli.doctor.finding import Finding, Status

PACKAGES = (
    # name, the oldest version that works, whether an agent needs it
    ("kvmesh", "0", True),
    ("torch", "2.4", False),
    ("msgspec", "0.19", True),
    ("msgpack", "1.0.8", True),
    ("cryptography", "47", True),
    ("pynacl", "1.5", True),
    ("safetensors", "0.5", False),
    ("transformers", "5.19", False),
)

type VersionOf = Callable[[str], str | None]


def version_of(package: str) -> str | None:
    """The installed version, without an import of the package. None: it is not installed."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def has_torch(version_of: VersionOf) -> bool:
    """Whether torch is installed. Without it, as in the image, no engine runs in this environment."""
    return version_of("torch") is not None


def check_python(running: Sequence[int]) -> Finding:
    """Whether Python is new enough."""
    text = ".".join(map(str, running))
    if tuple(running) < (3, 12):
        return Finding("python", "problem", f"{text} is too old", "use Python 3.12 or later")
    return Finding("python", "ok", text)


def check_package(name: str, oldest: str, needed: bool, version_of: VersionOf) -> Finding:
    """Whether the package is installed, and new enough."""
    installed = version_of(name)
    install = f"pip install '{name}>={oldest}'"
    if installed is None:
        if needed:
            return Finding(name, "problem", "not installed", install)
        if not has_torch(version_of):
            return Finding(name, "note", "not installed", "only engines need it, in their own environment")
        return Finding(name, "note", "not installed", f"only for engines: {install}")

    if _numbers(installed) < _numbers(oldest):
        status: Status = "problem" if needed else "warning"
        return Finding(name, status, f"{installed} is too old", install)
    return Finding(name, "ok", installed)


def check_compiled(is_in_use: bool, *, wanted: bool) -> Finding:
    """Whether the C extension is in use. `wanted` is False if ``KVMESH_PLAIN`` is set to disable it."""
    if is_in_use:
        return Finding("compiled part", "ok", "in use")

    advice = "install a C compiler and the Python headers, then reinstall kvmesh"
    if not wanted:
        advice = "unset KVMESH_PLAIN"
    return Finding("compiled part", "warning", "C extension not in use: transfers need more CPU", advice)


def _numbers(text: str) -> tuple[int, ...]:
    """Parse the numeric part of a version: ``5.19.0rc1`` gives (5, 19, 0)."""
    match = re.match(r"\d+(?:\.\d+)*", text)
    return tuple(int(part) for part in match[0].split(".")) if match else ()

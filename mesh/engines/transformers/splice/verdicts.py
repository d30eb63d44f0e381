"""Stores the results of ``kvmesh check``, by model, in ``checks.json`` in the state folder.

{"format": "kvmesh checks", "version": 1, "models": {"NAME REVISION": {"passed": true, "equal": 0.98, …}}}
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from kvmesh.base.errors import SettingsError, UncheckedModelError
from kvmesh.config.settings import state_dir_default
from kvmesh.engines.transformers.identity import default_name
from kvmesh.keys.namespace import Namespace


class Verdict(msgspec.Struct):
    """How a model's answers with non-prefix KV reuse compare with those after a full prefill."""

    passed: bool
    equal: float
    """Top-1 agreement with a full prefill, from 0 to 1."""
    kl: float
    """The mean KL divergence of the next token's distributions, in nats."""
    positions: int
    answers: int
    lost: int
    """The number of answers that were correct after a full prefill, but wrong with the spliced cache."""


class _File(msgspec.Struct):
    format: str = "kvmesh checks"
    version: int = 1
    models: dict[str, Verdict] = {}


def verdict_file() -> Path:
    """The path of the file that stores this user's `kvmesh check` results."""
    return state_dir_default() / "checks.json"


def save_verdict(space: Namespace, verdict: Verdict, sibling: Namespace | None = None) -> None:
    """Store the verdict for a model, or for its reuse of a sibling's KV cache. Raises `SettingsError` if it cannot be
    written."""
    path = verdict_file()
    content = _read()
    if not (verdict.passed or verdict.answers) and _name(space, sibling) in content.models:
        return  # a check without expected answers is inconclusive, so it does not overwrite an earlier result

    content.models[_name(space, sibling)] = verdict
    new = path.with_suffix(f".{os.getpid()}")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        new.write_bytes(msgspec.json.format(msgspec.json.encode(content)))
        new.replace(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            new.unlink()
        raise SettingsError(f"cannot write {path}: {error.strerror}") from None


def require_check(space: Namespace, model: Any, sibling: Namespace | None = None) -> None:
    """Raises `UncheckedModelError` unless the model, with `sibling` if one is given, has passed the check."""
    # Look up by the model's default name: `MeshModel(name=…)` may override it. The revision identifies the weights.
    verdict = _read().models.get(_name(replace(space, model=default_name(model)), sibling))
    if verdict is None or not verdict.passed:
        what = "was not checked with this model" if verdict is None else "has failed the check with this model"
        where = f"{getattr(model, 'name_or_path', '') or 'MODEL'} --dtype {space.dtype}"
        if sibling is not None:
            where += " --sibling MODEL"
        raise UncheckedModelError(
            f"non-prefix KV reuse (near=) is approximate, and {what}: "
            f"run `kvmesh check {where} DOCUMENT… --questions Q.jsonl`"
        )

    if not verdict.answers:
        _warn_of_no_answers(default_name(model))


@functools.cache
def _warn_of_no_answers(name: str) -> None:
    logging.getLogger("kvmesh").warning(
        "%s passed `kvmesh check` without answers, so near= may mix up the facts of similar documents: "
        "check it again with --questions",
        name,
    )


def _read() -> _File:
    """The stored verdicts. Empty if the file is missing, unreadable, or of another version."""
    try:
        content = msgspec.json.decode(verdict_file().read_bytes(), type=_File)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return _File()
    return content if content.version == 1 else _File()


def _name(space: Namespace, sibling: Namespace | None = None) -> str:
    name = f"{space.model} {space.revision} {space.dtype}"
    if sibling is None:
        return name
    return f"{name} on the state of {sibling.revision} {sibling.dtype}"

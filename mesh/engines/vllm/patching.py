"""Wraps one of vLLM's functions by its name. ``make test-releases`` checks the names in each supported release."""

from __future__ import annotations

import functools
import logging
import pkgutil
from collections.abc import Callable
from typing import Any

log = logging.getLogger("vllm.kvmesh")


def wrap(owner: str, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the function `name` of a module or class, so that it calls `wrapper` with the original and its arguments.

    `owner`: ``module``, or ``module:Class``. Does nothing if this release has no such function.
    """
    try:
        holder = pkgutil.resolve_name(owner if ":" in owner else f"{owner}:")
        original = getattr(holder, name)
    except (ImportError, AttributeError) as error:
        log.debug("%s.%s is not patched: %s", owner, name, error)
        return

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(holder, name, wrapped)

"""Keeps internal errors in the hooks of both connectors from reaching vLLM, where they would crash the engine."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger("vllm.kvmesh")


def safe[HookT: Callable[..., Any]](otherwise: Callable[[], Any]) -> Callable[[HookT], HookT]:
    """Make a hook return `otherwise()` if it raises."""

    def around(hook: HookT) -> HookT:
        @functools.wraps(hook)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            try:
                return hook(*args, **kwargs)
            except Exception:
                log.exception("internal error in kvmesh: %s failed; vLLM continues without it", hook.__name__)
                return otherwise()

        return guarded  # type: ignore[return-value]

    return around

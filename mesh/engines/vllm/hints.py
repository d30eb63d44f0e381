"""The retention hints (`kvmesh.engines.hints`) of vLLM's requests."""

from __future__ import annotations

import logging
from typing import Any

from kvmesh.engines.hints import Hint, hint_in, marks_warm_up

log = logging.getLogger("vllm.kvmesh")


def hint_of(request: Any) -> Hint | None:
    """The retention hint of one of vLLM's requests. None if it is absent or invalid."""
    return hint_in(getattr(request, "kv_transfer_params", None), "kv_transfer_params", log)


def is_warm_up(request: Any) -> bool:
    """Whether ``kvmesh warm`` has sent this request."""
    return marks_warm_up(getattr(request, "kv_transfer_params", None))

"""The newest engine releases that kvmesh was tested with. ``make test-releases`` checks them."""

from __future__ import annotations

import functools
import logging
import re
from typing import Final

NEWEST_TESTED: Final = {"vLLM": (0, 36, 0), "SGLang": (1, 0, 1)}


@functools.cache  # warn once per process, which may have several connectors
def warn_if_untested(engine: str, version: str, log: logging.Logger) -> None:
    """Warn about a newer release, which may have a setting that changes the KV cache but no chunk key."""
    newest = NEWEST_TESTED[engine]
    numbers = re.match(r"\d+(\.\d+){0,2}", version)
    if numbers and tuple(map(int, numbers[0].split("."))) > newest:
        log.warning(
            "%s %s is newer than %s, the newest release that kvmesh was tested with. Its new settings may be missing "
            "from the chunk keys: upgrade kvmesh, or give engines with different settings different tenants",
            engine,
            version,
            ".".join(map(str, newest)),
        )

"""The newest engine releases that kvmesh was tested with. ``make test-releases`` checks them."""

from __future__ import annotations

import re
from typing import Final

from kvmesh.engines.notices import Notices

NEWEST_TESTED: Final = {"vLLM": (0, 36, 0), "SGLang": (1, 0, 1)}


def warn_if_untested(engine: str, version: str, notices: Notices) -> None:
    """Warn about a newer release, which may have a setting that changes the KV cache but no chunk key."""
    newest = NEWEST_TESTED[engine]
    numbers = re.match(r"\d+(\.\d+){0,2}", version)
    if numbers and tuple(map(int, numbers[0].split("."))) > newest:
        notices.warn(
            f"{engine} {version} is newer than {'.'.join(map(str, newest))}, the newest release that kvmesh was tested "
            "with. Its new settings may be missing from the chunk keys",
            "upgrade kvmesh, or give engines with different settings different tenants",
        )

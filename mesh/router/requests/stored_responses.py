"""Which engine has a stored response of ``/v1/responses``, for ``previous_response_id`` and for requests by id.

A router knows the ids that it has passed on. For other ids, the proxy tries one engine after another. No I/O.
"""

from __future__ import annotations

import re
from typing import Final

from kvmesh.base.bounded import BoundedDict

PATH: Final = "/v1/responses"
RESPONSES_MAX: Final = 200_000
"""How many of the newest responses are remembered. Each takes some 200 bytes."""
ID_CHARS_MAX: Final = 128
SEARCHED_BYTES_MAX: Final = 4096
"""The id is near the start of a response, and of the first event of a stream."""
_ID: Final = re.compile(rb'"id"\s*:\s*"([\w.:-]{1,%d})"' % ID_CHARS_MAX)


class StoredResponses:
    """The URLs of engines, by the ids of their responses."""

    def __init__(self) -> None:
        self._urls: BoundedDict[str, str] = BoundedDict(RESPONSES_MAX)

    def add(self, first_bytes: bytes, url: str) -> None:
        """Record the id in `first_bytes`, the start of a response from the engine at `url`."""
        match = _ID.search(first_bytes, 0, SEARCHED_BYTES_MAX)
        if match is not None:
            self._urls.put(match[1].decode(), url)

    def url_of(self, response_id: str) -> str | None:
        """The URL of the engine that has this response; None if it is unknown."""
        return self._urls.get(response_id)


def id_in_path(path: str) -> str:
    """The id in ``/v1/responses/ID/…``. Empty for other paths."""
    if not path.startswith(f"{PATH}/"):
        return ""

    name = path.removeprefix(f"{PATH}/").partition("/")[0]
    return "" if name in ("render", "input_tokens", "compact") else name[:ID_CHARS_MAX]

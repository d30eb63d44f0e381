"""For polling a server with urllib."""

import contextlib
from collections.abc import Iterator
from urllib.error import HTTPError


@contextlib.contextmanager
def ignoring_failure() -> Iterator[None]:
    """Ignore a failed request. An `HTTPError` holds its connection, and Python 3.14 warns if that stays open."""
    try:
        yield
    except HTTPError as error:
        error.close()
    except OSError:
        pass

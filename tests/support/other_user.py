"""Acts as another user of the host. Needs root."""

import os
from contextlib import contextmanager

NOBODY = 65534


@contextmanager
def as_nobody():
    """The sockets and files that the block makes belong to the user nobody."""
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)

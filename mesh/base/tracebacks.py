"""Frees the frames that an expected error has passed.

aiohttp and asyncio store an error in objects that those frames refer to, such as a response or a task. That is a
reference cycle, which keeps every variable of the frames, also a request's body, until the next garbage collection.
"""

from __future__ import annotations


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of `error`, and of the errors that led to it."""
    while error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        drop_tracebacks(error.__cause__)
        error = error.__context__

"""The types of the queries' responses, from which OpenAPI is generated.

Responses are plain dicts, which nothing validates: a newer node's extra fields pass. A field is marked

    NotRequired   if this release may leave it out
    Added         if this release always sends it, but an older one does not: read it with ``get``

These modules do not postpone annotations, because `TypedDict` must see the marks at run time.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import NotRequired as Added
else:
    from typing import Required as Added

__all__ = ["Added"]

"""All types of queries, for tests that stand in for a node. A real node knows only those that it answers."""

import pkgutil
from importlib import import_module

from kvmesh.base.errors import ProtocolError
from kvmesh.protocol import queries as package
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.calls import decode, tag_in


def _subclasses(kind):
    return [each for subclass in kind.__subclasses__() for each in (subclass, *_subclasses(subclass))]


for module in pkgutil.iter_modules(package.__path__):
    import_module(f"{package.__name__}.{module.name}")
ALL_QUERIES = {kind.__struct_config__.tag: kind for kind in _subclasses(Query)}


def decode_any(body):
    """Raises `ProtocolError` if `body` is no query."""
    if tag_in(body) not in ALL_QUERIES:
        raise ProtocolError("malformed query")
    return decode(body, ALL_QUERIES[tag_in(body)])

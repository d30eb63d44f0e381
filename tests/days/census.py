"""Measures every table of kvmesh in this process by walking the object graph, so that none has to be named.

A *table* is a container in a field of an object, in a module, or in a task's frame. Its size is the number of objects
that are reached through it first.
"""

import asyncio
import functools
import gc
import sys
import types
import weakref
from array import array
from collections import Counter, deque
from collections.abc import Mapping

ROOTS = ("Agent", "MeshProcess", "Proxy", "MeshConnector", "MeshStorage")
CONTAINERS = (
    dict,
    list,
    set,
    frozenset,
    tuple,
    deque,
    weakref.WeakSet,
    weakref.WeakKeyDictionary,
    weakref.WeakValueDictionary,
)
GROWING = (dict, list, set, deque)
"""Inside a row of another table, such a field is a table of its own."""
BUFFERS = (bytes, bytearray, array, str)
_CACHE = type(functools.cache(int))


def table_sizes(loop):
    gc.collect()
    sizes = Counter()
    seen = {}
    outside = deque(_roots(loop))
    inside = deque()

    while outside or inside:
        is_inside = not outside
        name, value = (inside if is_inside else outside).popleft()
        sizes[name] += is_inside
        if id(value) in seen:
            continue
        seen[id(value)] = value

        if isinstance(value, BUFFERS):
            sizes[name] += len(value) // 1024
        elif isinstance(value, CONTAINERS):
            rows = [*value.keys(), *value.values()] if isinstance(value, Mapping) else list(value)
            inside += ((name, row) for row in rows)
        elif isinstance(value, _CACHE) and value.cache_info().maxsize is None:
            sizes[name] += value.cache_info().currsize

        for field, part in _parts(value):
            is_table = field and (not is_inside or isinstance(part, GROWING))
            (inside if is_inside else outside).append((field if is_table else name, part))
    return +sizes


def cyclic_garbage(work):
    """Counts our objects, functions and frames that only the garbage collector frees after `work()`, by name."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        work()
        gc.collect()
        return Counter(filter(None, map(_name_if_ours, gc.garbage)))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _name_if_ours(value):
    if isinstance(value, types.FrameType):
        module, name = value.f_globals["__name__"], value.f_code.co_qualname
    else:
        named = value if isinstance(value, types.FunctionType) else type(value)
        module, name = named.__module__, named.__qualname__
    return name if str(module).startswith("kvmesh") else None


def _is_ours(module):
    return str(module).startswith(("kvmesh", "aiohttp.connector", "aiohttp.client"))


def _roots(loop):
    yield from (("", value) for value in gc.get_objects() if type(value).__name__ in ROOTS)

    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("kvmesh"):
            yield from ((f"{module_name}.{name}", value) for name, value in vars(module).items() if name[:2] != "__")

    for task in asyncio.all_tasks(loop):
        waiting = task.get_coro()
        while frame := getattr(waiting, "cr_frame", None):
            if _is_ours(frame.f_globals["__name__"]):
                yield from ((f"{frame.f_code.co_qualname}.{name}", value) for name, value in frame.f_locals.items())
            waiting = waiting.cr_await


def _parts(value):
    """What an object refers to, other than as a container, each with the name of its field."""
    kind = type(value)
    if isinstance(value, types.MethodType):
        return [("", value.__self__)]
    if isinstance(value, functools.partial):
        return [("", part) for part in (value.func, *value.args, *value.keywords.values())]
    if isinstance(value, types.FunctionType) and _is_ours(value.__module__):
        return [("", part) for part in gc.get_referents(*value.__closure__ or ())]
    if not _is_ours(kind.__module__):
        return []

    fields = [
        *getattr(value, "__dict__", ()),
        *(slot for base in kind.__mro__ for slot in vars(base).get("__slots__", ())),
    ]
    return [(f"{kind.__name__}.{field}", getattr(value, field, None)) for field in fields if field[:2] != "__"]

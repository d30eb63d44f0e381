"""Flattens JSON documents into {field path: JSON type} tables, and compares them with the released tables.

An example is {"nodes": "array", "nodes[].name": "string"}. Metrics, settings and HTTP requests use the same format.
"""

import time

from tests.compat.commands import check

KINDS = {
    str: "string",
    bool: "boolean",
    int: "number",
    float: "number",
    type(None): "null",
    list: "array",
    dict: "object",
}
NAMED_BY_CONTENT = {"received", "differs", "refused", "left_out", "inspection", "dp"}
"""JSON objects whose keys are data, such as node names, rather than field names. Their content is not compared."""
PAUSE_S = 0.2
PAUSES = 100
"""The total number of retries, over all documents, to wait for fields that appear late, such as measured bandwidth."""


def kind_of(value):
    return KINDS[type(value)]


def joined(*kinds):
    """The union of JSON types: "string" and "number" give "number|string". "null" is kept only if it stands alone."""
    found = {alternative for kind in kinds for alternative in kind.split("|")}
    return "|".join(sorted(found - {"null"})) or "null"


def fields_of(document, path=""):
    """Flatten a JSON document into {field path: JSON type}. The fields of an array's elements are merged."""
    found = {path: kind_of(document)} if path else {}
    if isinstance(document, list):
        inner = [(f"{path}[]", element) for element in document]
    elif isinstance(document, dict) and path.rpartition(".")[2] not in NAMED_BY_CONTENT:
        inner = [(f"{path}.{name}".lstrip("."), value) for name, value in document.items()]
    else:
        inner = []

    for where, value in inner:
        for name, kind in fields_of(value, where).items():
            found[name] = joined(found.get(name, "null"), kind)
    return found


def compare_fields(what, old, new):
    """Check that every field of `old` is in `new` and keeps its JSON types. A null in `new` matches any type."""
    gone = []
    for name, kind in sorted(old.items()):
        if name.startswith(tuple(gone)):
            continue
        if not check(name in new, f"{what} has no {name} any more"):
            gone += [f"{name}.", f"{name}["]
            continue

        is_kept = set(kind.split("|")) - {"null"} <= set(new[name].split("|"))
        check(is_kept or new[name] == "null", f"{what}: {name} is {new[name]}, and was {kind}")


def compare_sources(sources, old):
    """Check that each document still has its released fields, and return the current fields in the format of `old`.

    `old` is {document name: {field path: JSON type}}. `sources` lists (document name, origin, function that reads the
    fields), in calling order. If a document has several sources, only the fields common to all are returned.
    """
    now = {}
    pauses = iter(range(PAUSES))
    for what, where, read in sources:
        wanted = old.get(what, {})
        try:
            found = read()
            while not wanted.keys() <= found.keys() and next(pauses, None) is not None:
                time.sleep(PAUSE_S)
                found = read() | found
        except Exception as error:  # noqa: BLE001 - any error in reading the fields is a failed check
            check(False, f"{what} ({where}) ended with {type(error).__name__}: {error}")
            continue

        compare_fields(f"{what} ({where})", wanted, found)
        known = now.setdefault(what, found)
        now[what] = {name: joined(known[name], kind) for name, kind in found.items() if name in known}

    for what in sorted(old.keys() - now.keys()):
        check(False, f"{what}: nothing has it any more")
    return {what: found for what, found in now.items() if found}

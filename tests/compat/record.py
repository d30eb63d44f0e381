"""Reads and writes released.json, the record of the released interface. Entries are only ever added.

- `names`: the Python API, in the format of `names.py`;
- `flags`: each command's flags, in the format of `flags.py`;
- `fields`: the fields of documents, requests, settings and metrics, as {document name: {field path: JSON type}}.
"""

import json
from pathlib import Path

from tests.compat.fields import joined

FILE = Path(__file__).with_name("released.json")
COLUMNS = 120


def load():
    return json.loads(FILE.read_text())


def save(old, new):
    """Write the current interface, `new`, to released.json, keeping the API names, flags and field types of `old`."""
    flags = {command: old["flags"].get(command, {}) | found for command, found in new["flags"].items()}
    fields = {}
    for what, found in new["fields"].items():
        known = old["fields"].get(what, {})
        fields[what] = {name: joined(kind, known.get(name, "null")) for name, kind in sorted(found.items())}

    tables = {"names": old["names"] | new["names"], "flags": old["flags"] | flags, "fields": fields}
    FILE.write_text(f"{lines(tables)}\n")


def lines(value, depth=0):
    """Format `value` as JSON. An object that is too long for one line gets a line for each key."""
    text = json.dumps(value, ensure_ascii=False)
    if not isinstance(value, dict) or (depth > 0 and depth + len(text) < COLUMNS):
        return text

    start = "\n" + " " * depth
    rows = (f"{json.dumps(name, ensure_ascii=False)}: {lines(inner, depth + 1)}" for name, inner in value.items())
    return f"{{{start} {f',{start} '.join(rows)}{start}}}"

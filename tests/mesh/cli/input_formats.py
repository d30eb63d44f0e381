"""The encodings (`SAVED`) and JSON layouts (`FORMS`) in which the commands accept input files."""

import gzip
import json

SAVED = {
    "utf-8": str.encode,
    "bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "gzip": lambda text: gzip.compress(text.encode("utf-8-sig")),
}
FORMS = {
    "lines": lambda items: "".join(json.dumps(item, ensure_ascii=False) + "\n" for item in items) + "\n",
    "list": lambda items: json.dumps(items, indent=2),
}

"""Logging to stderr for agents, controllers and routers, as human-readable text or as JSON lines."""

from __future__ import annotations

import datetime
import json
import logging
import sys
from typing import Final

from kvmesh.cli.output.printing import printable

LOG_FORMATS: Final = ("text", "json")


class TextFormatter(logging.Formatter):
    """Formats a record as text. Prevents log injection and terminal escapes by names from peers or clients."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s", "%Y-%m-%d %H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the name is logging's
        """Format the record without its traceback: replace control characters, and indent continuation lines."""
        return "\n    ".join(map(printable, super().formatMessage(record).split("\n")))


class JsonFormatter(logging.Formatter):
    """Formats a record as JSON. A record may add fields with ``extra={"fields": {…}}``."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        """The record as one line of ASCII."""
        time = datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat(timespec="milliseconds")
        line = {"time": time, "level": record.levelname.lower(), "process": self._node, "logger": record.name}
        line |= {"message": record.getMessage(), **getattr(record, "fields", {})}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


def start_logging(level: str, form: str, node: str) -> None:
    """Send the log of this process, and Python's warnings, to stderr."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(node) if form == "json" else TextFormatter())
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
    logging.captureWarnings(form == "json")

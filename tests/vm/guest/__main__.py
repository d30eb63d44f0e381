"""The virtual machine's main loop: runs each test function that the host (machine.py) requests through the shared
folder, and writes the result there."""

import importlib
import time
import traceback
from pathlib import Path

from .hosts import LOGS

SHARE = Path("/share")


def run(name):
    module, function = name.split(".")
    try:
        getattr(importlib.import_module(f".{module}", __package__), function)()
    except Exception:  # noqa: BLE001  # any failure is returned to pytest outside the virtual machine
        logs = [f"--- {log.name}\n{log.read_text()[-4000:]}" for log in sorted(LOGS.glob("*.log"))]
        return "\n".join([traceback.format_exc(), *logs])
    return "passed"


def main():
    request = SHARE / "request"
    result = SHARE / "result.new"
    while True:
        while not request.exists():
            time.sleep(0.2)
        name = request.read_text()
        request.unlink()

        result.write_text(run(name))
        result.replace(SHARE / "result")


if __name__ == "__main__":
    main()

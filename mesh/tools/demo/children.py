"""Starts and stops child processes, and exchanges JSON lines with them. `kvmesh bench` uses this module, too.

Each child is in its own process group. So Ctrl-C in the terminal reaches only the parent, which then stops the children
in order. The stderr of each child goes to a file. If a child exits unexpectedly, the error has the last lines of this
file. Each child has a reader thread. Everything else runs in the main thread. Children must be started there, too,
because the kernel terminates them when the thread that started them exits.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from kvmesh.base.errors import KVMeshError
from kvmesh.config.file import NO_CONFIG
from kvmesh.config.settings import SOCKET_PATH_BYTES_MAX, TEMPORARY_DIR

END_TIMEOUT_S = 5.0
POLL_S = 0.05
LOG_LINES_SHOWN = 12
_ENVIRONMENT = {"OMP_WAIT_POLICY": "passive"}
"""Additional environment variables of the children. By default OpenMP's threads wait for each other in a busy loop.
That is a little faster on an idle machine, but many times slower if another program needs a core, as on a laptop."""
_INHERITED_SETTINGS = ("KVMESH_CACHE", "KVMESH_DEBUG", "KVMESH_PLAIN")
"""The children get no other ``KVMESH_*`` variable, and no configuration file: with those they would join the user's
cluster, or open its disks."""
_FOLDER_PREFIX = "kvmesh-demo-"
_SOCKET_NAME_BYTES = 40
"""What the folder's name and a socket's name add to the path of the temporary directory, at most."""


class DemoError(KVMeshError):
    """A process failed. The message has its name and the end of its log."""


class Child:
    """One child process that prints JSON documents, one per line."""

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.name = name
        self._log = log
        self._documents: queue.Queue[dict[str, Any] | None] = queue.Queue()

        wrapper = [sys.executable, "-m", "kvmesh.tools.demo.child", str(os.getpid())]
        with log.open("wb") as errors:
            self._process = subprocess.Popen(
                [*wrapper, sys.executable, *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                process_group=0,
                env=environment,
            )

        self._reader = threading.Thread(target=self._read, name=f"demo-{name}", daemon=True)
        self._reader.start()

    def send(self, document: dict[str, Any]) -> None:
        """Write one JSON line to the child's stdin."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(document).encode() + b"\n")
            self._process.stdin.flush()
        except OSError:
            raise self._ended() from None

    def receive(self, timeout_s: float) -> dict[str, Any] | None:
        """The child's next JSON document, or None after `timeout_s`. Raises `DemoError` if the child has exited."""
        try:
            document = self._documents.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if document is None or document.keys() == {"error"}:  # a command that fails also logs why
            self._documents.put(None)
            raise self._ended()
        return document

    def expect(self, timeout_s: float) -> dict[str, Any]:
        """The next document. Raises `DemoError` if it takes longer than `timeout_s`."""
        document = self.receive(timeout_s)
        if document is None:
            raise DemoError(f"{self.name} did not respond within {timeout_s:g} s{self._log_end()}")
        return document

    @property
    def has_exited(self) -> bool:
        """Whether the process has ended."""
        return self._process.poll() is not None

    def check(self) -> None:
        """Raises `DemoError` if the process has ended."""
        if self.has_exited:
            raise self._ended()

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self._process.kill()
        self._close(END_TIMEOUT_S)

    def ask_to_end(self) -> None:
        """Send SIGTERM. `end` waits for the exit."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGTERM)

    def end(self, timeout_s: float) -> None:
        """Wait for the process to exit. Kill it after `timeout_s`."""
        try:
            self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
        self._close(END_TIMEOUT_S)

    def _close(self, timeout_s: float) -> None:
        self._process.wait(timeout_s)
        self._reader.join(timeout_s)
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # flushing buffered input fails if the child has exited
            self._process.stdin.close()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with contextlib.suppress(json.JSONDecodeError):
                    self._documents.put(json.loads(line))
        self._documents.put(None)

    def _ended(self) -> DemoError:
        code = self._process.wait()
        return DemoError(f"{self.name} exited unexpectedly with code {code}{self._log_end()}")

    def _log_end(self) -> str:
        lines = self._log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        if not lines:
            return ""
        return "; the end of its log:\n" + "\n".join(f"    {line}" for line in lines)


class Children:
    """All child processes, and the folder of their sockets and logs. The end of the ``with`` block removes both."""

    def __init__(self, inherited: Sequence[str] = ()) -> None:
        """`inherited`: further ``KVMESH_*`` environment variables that the children get."""
        kept = (*_INHERITED_SETTINGS, *inherited)
        variables = {
            name: value for name, value in os.environ.items() if name in kept or not name.startswith("KVMESH_")
        }
        self._environment = _ENVIRONMENT | variables | {"KVMESH_CONFIG": str(NO_CONFIG)}

        fits_sockets = len(os.fsencode(tempfile.gettempdir())) + _SOCKET_NAME_BYTES <= SOCKET_PATH_BYTES_MAX
        self.folder = Path(tempfile.mkdtemp(prefix=_FOLDER_PREFIX, dir=None if fits_sockets else TEMPORARY_DIR))
        self._children: list[Child] = []

    def start(self, name: str, *command: str) -> Child:
        """Start ``python command…``."""
        child = Child(name, command, self.folder / f"{name.replace(' ', '-')}.log", self._environment)
        self._children.append(child)
        return child

    def kill(self, child: Child) -> None:
        """Kill one child with SIGKILL."""
        child.kill()
        self._children.remove(child)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A second Ctrl-C must not leave processes behind. Ignoring it is safe, since the shutdown is bounded.
        ends = time.monotonic() + END_TIMEOUT_S
        with handle_signals((signal.SIGINT, signal.SIGTERM), signal.SIG_IGN):
            for child in self._children:
                child.ask_to_end()
            for child in reversed(self._children):
                child.end(max(0.0, ends - time.monotonic()))
            shutil.rmtree(self.folder, ignore_errors=True)


@contextlib.contextmanager
def handle_signals(numbers: Sequence[signal.Signals], handler: Any) -> Iterator[None]:
    """Install `handler` for these signals during the block. Outside the main thread, it does nothing."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


def wait_for(condition: Callable[[], bool], timeout_s: float) -> float | None:
    """Wait until `condition()` is true. Returns the seconds that it took, or None after `timeout_s`."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > timeout_s:
            return None
        time.sleep(POLL_S)
    return time.monotonic() - start

"""The leak detector itself: a test that leaks a resource fails with the resource's name, and a clean test passes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import kvmesh.transport.syscalls  # noqa: F401 - pytester unloads modules that a nested run imports first
from tests.support import leaks

LEAKS = {
    "thread": """
        import threading
        kept = threading.Event()
        def test(): threading.Thread(target=kept.wait, name="forgotten", daemon=True).start()
        def test_after(): kept.set()
    """,
    "fd": """
        import os
        from kvmesh.transport.syscalls import memfd_create
        kept = []
        def test(): kept.append(memfd_create("forgotten"))
        def test_after(): os.close(kept.pop())
    """,
    "socket": """
        import socket
        kept = []
        def test(): kept.append(socket.socketpair())
        def test_after(): [end.close() for end in kept.pop()]
    """,
    "process": """
        import subprocess
        kept = []
        def test(): kept.append(subprocess.Popen(["sleep", "60"]))
        def test_after(): assert kept.pop().wait(10) == -9  # the detector ended it
    """,
    "orphan": """
        import subprocess
        def test(): subprocess.run(["sh", "-c", "sleep 60 > /dev/null 2>&1 &"], check=True)
    """,
    "not waited for": """
        import os, signal
        kept = []
        def test(): kept.append(os.spawnlp(os.P_NOWAIT, "true", "true"))
        def test_after(): os.waitpid(kept.pop(), 0)
    """,
    "zmq context": """
        import zmq
        kept = []
        def test():
            kept.append(zmq.Context())
            kept[0].socket(zmq.PUSH).close()
        def test_after(): kept.pop().term()
    """,
    "asyncio task": """
        import asyncio
        async def forget(): kept = asyncio.create_task(asyncio.Event().wait()); await asyncio.sleep(0)
        def test(): asyncio.run(forget())
    """,
    "never retrieved": """
        import asyncio
        async def fail(): raise ValueError("nobody looked")
        async def forget(): task = asyncio.create_task(fail()); await asyncio.sleep(0.01)
        def test(): asyncio.run(forget())
    """,
    "/dev/shm entry": """
        import os, pathlib
        entry = pathlib.Path(f"/dev/shm/kvmesh-test-leak-{os.getpid()}")
        def test(): entry.touch()
        def test_after(): entry.unlink()
    """,
    "the module fixture 'owner'": """
        import os, pytest
        from kvmesh.transport.syscalls import memfd_create
        @pytest.fixture(scope="module")
        def owner(): kept.append(memfd_create("forgotten"))
        kept = []
        def test(owner): pass
        @pytest.fixture(scope="session", autouse=True)
        def last():
            yield
            os.close(kept.pop())
    """,
}
SHOWN_AS = {"orphan": "sleep 60", "socket": "socket:["}

CLEAN = {
    "used and closed": """
        import asyncio, os, socket, subprocess, threading
        def test():
            thread = threading.Thread(target=int)
            thread.start()
            thread.join()
            subprocess.run(["true"], check=True)
            with socket.socket(): pass
            async def main():
                task = asyncio.create_task(asyncio.sleep(60))
                task.cancel()
            asyncio.run(main())
    """,
    "just going": """
        import threading, time
        def test(): threading.Thread(target=time.sleep, args=(0.1,)).start()
    """,
    "garbage": """
        import os, weakref
        from kvmesh.transport.syscalls import memfd_create
        class Holder:
            def __init__(self):
                self.itself = self
                weakref.finalize(self, os.close, memfd_create("held"))
        def test(): Holder()
    """,
    "a wider fixture's, first asked for by a later test and inside it": """
        import os, pytest
        from kvmesh.transport.syscalls import memfd_create
        @pytest.fixture(scope="module")
        def asked():
            fd = memfd_create("asked")
            yield
            os.close(fd)
        @pytest.fixture(scope="session")
        def later():
            fd = memfd_create("later")
            yield
            os.close(fd)
        @pytest.fixture
        def own():
            fd = memfd_create("own")
            yield
            os.close(fd)
        def test_first(own): pass
        def test_inside(request): request.getfixturevalue("asked")
        def test_later(later, own): pass
        def test_last(): pass
    """,
}


@pytest.fixture
def inner(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    """A nested pytest run for the leak detector, without the project's configuration."""
    monkeypatch.setattr("tests.support.leaks.SETTLE_S", 0.3)
    pytester.makeini("[pytest]\nfilterwarnings = ignore")
    return pytester


@pytest.mark.parametrize("named", LEAKS)
@pytest.mark.long  # the detector waits `SETTLE_S` before it reports a leak
def test_a_leak_fails_the_test_that_leaked_and_no_other(inner: pytest.Pytester, named: str) -> None:
    source = LEAKS[named]
    inner.makepyfile(source)
    outcome = inner.runpytest_inprocess("-p", "tests.support.leak_plugin", "-p", "no:unraisableexception")
    outcome.assert_outcomes(passed=2 if "test_after" in source else 1, errors=1)
    outcome.stdout.fnmatch_lines(["*ERROR at teardown of test _*", "*left behind:"])
    assert SHOWN_AS.get(named, named) in outcome.stdout.str()


@pytest.mark.parametrize("source", CLEAN.values(), ids=CLEAN)
@pytest.mark.slow
def test_leak_plugin_passes_clean_tests(inner: pytest.Pytester, source: str) -> None:
    inner.makepyfile(source)
    outcome = inner.runpytest_inprocess("-p", "tests.support.leak_plugin")
    outcome.assert_outcomes(passed=source.count("def test"))


def test_orphan_process_is_detected_even_in_the_middle_of_an_exec() -> None:
    pid = int(subprocess.check_output(["sh", "-c", f"{'env ' * 200} sleep 60 > /dev/null 2>&1 & echo $!"]))
    try:
        for _ in range(100):
            assert pid in {resource.pid for resource in leaks.snapshot() if isinstance(resource, leaks.Process)}
    finally:
        os.kill(pid, signal.SIGKILL)


def test_leak_is_not_reported_for_a_test_that_already_failed(inner: pytest.Pytester) -> None:
    inner.makepyfile("""
        import os
        from kvmesh.transport.syscalls import memfd_create
        kept = []
        def test():
            kept.append(memfd_create("cut short"))
            assert not kept
        def test_after(): os.close(kept.pop())
    """)
    inner.runpytest_inprocess("-p", "tests.support.leak_plugin").assert_outcomes(failed=1, passed=1)


@pytest.mark.slow  # starts an interpreter
def test_shared_memory_counts_as_leaked_only_after_its_process_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leaks, "SETTLE_S", 0.05)
    name = f"kvmesh-test-engine-{os.getpid()}"
    engine = f"""
import mmap, os
with open("/dev/shm/new-{name}", "w+b") as file:
    file.truncate(4096)
    memory = mmap.mmap(file.fileno(), 4096)
os.rename("/dev/shm/new-{name}", "/dev/shm/{name}")
print(flush=True)
input()
"""
    before = leaks.snapshot()

    def left() -> set[str]:
        return {
            resource.description
            for resource in leaks.left_over(lambda found: found - before)
            if resource.kind == leaks.SHARED
        }

    try:
        with subprocess.Popen([sys.executable, "-c", engine], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.readline()
            assert name not in left()
            process.communicate(b"\n")
        assert name in left()
    finally:
        Path("/dev/shm", name).unlink()


def test_preexisting_shm_named_like_a_short_lived_pid_is_not_reported_as_a_leak(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leaks, "SETTLE_S", 0.0)
    entry = Path(f"/dev/shm/kvmesh-test-old-{os.getpid()}")
    entry.touch()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(leaks, "_ends_with_other_pid", lambda _: True)
            before = leaks.snapshot()
        assert entry.name not in {resource.description for resource in leaks.left_over(lambda found: found - before)}
    finally:
        entry.unlink()


@pytest.mark.parametrize("after_s", [0.0, 0.05], ids=["by its process", "by a resource tracker"])
@pytest.mark.slow  # the detector waits up to `SETTLE_S`
def test_shm_whose_process_exits_during_the_leak_scan_is_not_reported_as_a_leak(
    monkeypatch: pytest.MonkeyPatch, after_s: float
) -> None:
    monkeypatch.setattr(leaks, "SETTLE_S", 1.0)
    entry = Path(f"/dev/shm/kvmesh-test-ending-{os.getpid()}")
    removal = threading.Timer(after_s, entry.unlink)

    def has_ended(name: str) -> bool:
        if removal.ident is None:
            removal.start()
        return False

    with monkeypatch.context() as patch:
        patch.setattr(leaks, "_is_mapped_elsewhere", has_ended)
        entry.touch()
        left = leaks.left_over(
            lambda found: frozenset(resource for resource in found if resource.description == entry.name)
        )
    removal.join()
    assert not left

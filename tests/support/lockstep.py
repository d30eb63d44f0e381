"""Exact replay of unchanged threaded code: one thread runs at a time, in virtual time.

A thread runs until it waits for a lock, a queue, a socket or a sleep. A generator that the *schedule* seeds then picks
the next one. If none can run, the clock jumps to the next timeout. Sockets and files are real: within one process, the
kernel has done a write when the call returns.

It switches only at waits, so it misses data races; the soak has real threads. It covers neither other processes nor
threads that wait inside C. It must be installed before other imports, so a test with the mark ``lockstep`` gets a
process of its own (`lockstep_plugin`), which this command starts:

    python -m tests.support.lockstep --schedule 3 TEST
"""

import _thread
import gc
import heapq
import itertools
import os
import queue
import random
import select
import selectors
import sys
import threading
import time

TURN_S = 50e-6
"""Each switch takes up to this much virtual time."""
STALL_S = 0.02
STALL_SHARE = 0.005
"""This share of the wake-ups is late by up to `STALL_S`, as on a busy machine."""
ENDING_S = 1.0
"""A restart waits so long for each thread of the run before it."""
START_S = 100_000.0
WALL_AHEAD_S = 1.8e9
ENVIRONMENT = {"PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1"}

scheduler = None
"""None unless this process runs in lockstep."""
_entropy = random.Random(0)
_real_poll = select.poll


class _Runner:
    """A thread. It runs only after its gate has been released."""

    def __init__(self):
        self.gate = _thread.allocate_lock()
        self.gate.acquire()
        self.wait_number = 0
        """Tells the present wait from earlier ones, whose timers remain. 0 while the thread can run."""


class Scheduler:
    def __init__(self):
        self.now = 0.0
        self.current = _Runner()
        self.runnable = []
        self.random = random.Random(0)
        self.reap = None
        """Joins the thread that has just ended, so that the next one does not run beside its last steps."""
        self._timers = []
        self._pollers = {}
        self._numbers = itertools.count(1)

    def wait(self, timeout_s=None, is_ready=None):
        """Let other threads run, until `wake`, the timeout, or `is_ready()`."""
        runner = self.current
        self._park(runner, timeout_s)
        if is_ready is not None:
            self._pollers[runner] = is_ready

        self.switch()
        self.take_turn(runner)

    def wake(self, runner):
        if not runner.wait_number:
            return

        runner.wait_number = 0
        self._pollers.pop(runner, None)
        if self.random.random() < STALL_SHARE:
            self._park(runner, STALL_S * self.random.random())
        else:
            self.runnable.append(runner)

    def switch(self):
        """Give the turn to a thread that can run."""
        self.now += TURN_S * self.random.random()
        for runner in [runner for runner, is_ready in self._pollers.items() if is_ready()]:
            self.wake(runner)

        while not self.runnable or (self._timers and self._timers[0][0] <= self.now):
            assert self._timers, "deadlock: every thread waits without a timeout"
            due_at, number, runner = heapq.heappop(self._timers)
            if number == runner.wait_number:
                self.now = max(self.now, due_at)
                self.wake(runner)

        self.current = self.runnable.pop(self.random.randrange(len(self.runnable)))
        self.current.gate.release()

    def take_turn(self, runner):
        runner.gate.acquire()
        reap, self.reap = self.reap, None
        if reap is not None:
            reap()

    def _park(self, runner, timeout_s):
        runner.wait_number = next(self._numbers)
        if timeout_s is not None:
            heapq.heappush(self._timers, (self.now + timeout_s, runner.wait_number, runner))


class Lock:
    def __init__(self):
        self._is_held = False
        self._waiters = []

    def acquire(self, blocking=True, timeout=-1):
        until = scheduler.now + timeout
        while self._is_held:
            if not blocking or (timeout >= 0 and scheduler.now >= until):
                return False

            self._waiters.append(scheduler.current)
            scheduler.wait(None if timeout < 0 else until - scheduler.now)
            self._waiters.remove(scheduler.current)

        self._is_held = True
        return True

    def release(self, *_):
        self._is_held = False
        for waiter in self._waiters:
            scheduler.wake(waiter)

    def locked(self):
        return self._is_held

    __enter__ = acquire
    __exit__ = release
    _at_fork_reinit = __init__


class Poll:
    def __init__(self):
        self._real = _real_poll()

    def __getattr__(self, name):
        return getattr(self._real, name)

    def poll(self, timeout_ms=None):
        if timeout_ms != 0:
            scheduler.wait(None if timeout_ms is None else timeout_ms / 1000, lambda: self._real.poll(0))
        return self._real.poll(0)


class Selector(selectors.EpollSelector):
    def select(self, timeout=None):
        scheduler.wait(timeout, lambda: self._selector.poll(0, 64))
        return sorted(super().select(0), key=lambda event: event[0].fd)


def _wait_for_exit(thread):
    while thread.is_alive():
        os.sched_yield()


def _patch_threads():
    start = threading.Thread.start
    bootstrap = threading.Thread._bootstrap

    def start_in_turn(thread):
        thread.runner = _Runner()
        thread.has_ended = threading.Event()
        scheduler.runnable.append(thread.runner)
        start(thread)

    def run_in_turn(thread):
        scheduler.take_turn(thread.runner)
        try:
            bootstrap(thread)
        finally:
            thread.has_ended.set()
            scheduler.reap = lambda: _wait_for_exit(thread)
            scheduler.switch()

    threading.Thread.start = start_in_turn
    threading.Thread._bootstrap = run_in_turn
    threading.Thread.join = lambda thread, timeout=None: thread.has_ended.wait(timeout)

    threading.Lock = threading._allocate_lock = Lock
    threading._CRLock = None
    queue.SimpleQueue = queue._PySimpleQueue

    # The number of cores decides on spinning and on thread pools.
    os.sched_getaffinity = lambda _: {0}
    os.cpu_count = lambda: 1


def _patch_time():
    time.sleep = scheduler.wait
    time.monotonic = time.perf_counter = threading._time = queue.time = lambda: scheduler.now
    time.time = lambda: WALL_AHEAD_S + scheduler.now
    time.time_ns = lambda: int(1e9 * time.time())
    time.thread_time = lambda: 0.0

    select.poll = Poll
    selectors.DefaultSelector = Selector


def _patch_entropy():
    seed = random.Random.seed
    os.urandom = random._urandom = _entropy.randbytes
    random.Random.seed = lambda self, a=None, version=2: seed(self, _entropy.random() if a is None else a, version)


def _patch_hashes():
    """Number threads and tasks. Otherwise sets order them by their addresses, which differ between runs."""
    import asyncio  # after the other patches, because it keeps the locks and selectors that it finds

    numbers = itertools.count()

    def number_of(instance):
        if not hasattr(instance, "lockstep_number"):
            instance.lockstep_number = next(numbers)
        return instance.lockstep_number

    threading.Thread.__hash__ = number_of
    asyncio.tasks.Task = type("Task", (asyncio.Task,), {"__hash__": number_of})


def _join_other_threads():
    """Closing an event loop does not wait for its executor's threads, for example."""
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            has_ended = thread.has_ended.wait(ENDING_S)
            assert has_ended, f"the thread {thread.name} of an earlier run does not end"


def restart(schedule):
    """Begin a run that depends on nothing before it.

    Earlier threads must end first: once the clock is set back, their timers would be due only in a longer run.
    """
    gc.collect()
    _join_other_threads()

    scheduler.now = START_S
    scheduler.random.seed(schedule)
    _entropy.seed(f"entropy {schedule}")
    random.seed(schedule)


def main():
    global scheduler
    if not ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, os.environ | ENVIRONMENT)

    scheduler = Scheduler()
    _patch_threads()
    _patch_time()
    _patch_entropy()
    _patch_hashes()

    import pytest

    return pytest.main(sys.argv[1:])


if __name__ == "__main__":
    from tests.support import lockstep  # tests import the module under this name

    sys.exit(lockstep.main())

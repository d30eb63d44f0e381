"""A replay on several cores gives the results of one core, and leaves no process behind.

Each test has its own process, since one with threads must not fork.
"""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

from kvmesh.tools.replay.workers import WORKERS_MAX
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

ON_MANY_CORES = """
import os, sys
from kvmesh.cli.entry import main
from kvmesh.tools.replay import study, workers

os.sched_getaffinity = lambda _: range(192)
workers.FORKED_CHUNKS_MIN = 0
{patch}
sys.exit(main(sys.argv[1:]))
"""
COUNTED = """
wait = workers.wait
workers.wait = lambda pipes: print(len(pipes), file=sys.stderr) or wait(pipes)
"""
ENDLESS = """
import signal, time

signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it in background jobs

def endless(on_request):
    os.write(1, b"%d\\n" % os.getpid())
    while True:
        on_request()
        time.sleep(0.01)

study.Study.simulations = lambda _: [workers.Simulation(endless, 1)] * 2
"""


@pytest.fixture
def arguments(tmp_path):
    lines = [
        {
            "timestamp": 100 * turn,
            "input_length": 1536,
            "output_length": 9,
            "hash_ids": [0, 1 + turn % 7, 9 + turn % 21],
        }
        for turn in range(60)
    ]
    (tmp_path / "trace").write_text("\n".join(map(json.dumps, lines)))
    return ["replay", str(tmp_path / "trace"), "--model=Llama-3.1-70B", "--memory=1GiB,2GiB", "--keep=0.5", "--json"]


@contextmanager
def started(patch, arguments):
    command = [sys.executable, "-W", "error", "-c", ON_MANY_CORES.format(patch=patch), *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    ) as replay:
        try:
            yield replay
        finally:
            with suppress(ProcessLookupError):
                os.killpg(replay.pid, signal.SIGKILL)


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_many_cores_give_the_same_result_with_a_bounded_number_of_workers(cli, arguments):
    with started(COUNTED, arguments) as replay:
        out, err = replay.communicate(timeout=60)

    assert out == cli(*arguments).out
    assert max(map(int, err.split())) == WORKERS_MAX


@pytest.mark.parametrize(
    ("end", "code", "said"),
    [
        (lambda parent, _: os.killpg(parent, signal.SIGINT), 130, ""),
        (lambda parent, _: os.kill(parent, signal.SIGKILL), -signal.SIGKILL, ""),
        (lambda _, worker: os.kill(worker, signal.SIGKILL), 2, "kvmesh: a simulation was killed"),
    ],
    ids=["ctrl-c", "parent killed", "worker killed"],
)
def test_no_worker_outlives_the_command(arguments, end, code, said):
    with started(ENDLESS, arguments) as replay:
        workers = [int(replay.stdout.readline()) for _ in range(2)]
        end(replay.pid, workers[0])
        out, err = replay.communicate(timeout=60)

        assert (replay.returncode, err.partition(" (")[0]) == (code, said)
        assert out.startswith('{"error"') if said else not out
        wait_until(lambda: all(map(has_ended, workers)), 10, "the workers end")


def test_error_in_a_worker_is_reported_as_in_one_process(arguments):
    with started("study.Study._with_kvmesh = lambda *_: 1 / 0", arguments) as replay:
        out, err = replay.communicate(timeout=60)

    assert (replay.returncode, out.startswith('{"error"')) == (2, True)
    assert err.startswith("kvmesh: internal error: ZeroDivisionError")

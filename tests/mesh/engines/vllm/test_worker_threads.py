"""The thread pools of a worker."""

import os
import threading

import torch

from kvmesh.engines.vllm.worker import worker
from tests.support.waiting import wait_until


def test_thread_pool_closed_during_startup_ends_its_threads(monkeypatch):
    closed = threading.Event()
    monkeypatch.setattr(worker, "ENGINE_THREADS_START_S", 60)
    monkeypatch.setattr(os, "sched_setaffinity", lambda *_: threading.current_thread().name == "p_0" or closed.wait(10))
    pool = worker._threads(3, "p", torch.device("cpu"))
    threads = [thread for thread in threading.enumerate() if thread.name.startswith("p_")]
    wait_until(lambda: pool._work_queue.qsize() < 3, 10, "the first thread runs")
    pool.shutdown(wait=False, cancel_futures=True)
    closed.set()
    assert len(threads) == 3
    wait_until(lambda: not any(thread.is_alive() for thread in threads), 10, "all threads end")

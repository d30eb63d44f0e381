"""A restart separates two runs in one process, such as the examples of a Hypothesis search."""

import threading
import time

import pytest

from tests.support import lockstep

pytestmark = pytest.mark.lockstep


def test_thread_that_is_ending_does_not_outlive_a_restart():
    time.sleep(1000)  # in virtual time, so that the restart sets the clock far back
    ending = threading.Thread(target=time.sleep, args=(lockstep.STALL_S,), daemon=True)
    ending.start()

    lockstep.restart(0)

    assert not ending.is_alive()


def test_restart_names_a_thread_that_does_not_end():
    released = threading.Event()
    stuck = threading.Thread(target=released.wait, name="stuck", daemon=True)
    stuck.start()

    with pytest.raises(AssertionError, match="stuck"):
        lockstep.restart(0)

    released.set()
    stuck.join()

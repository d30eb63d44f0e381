"""Fixtures of the transport's tests."""

from __future__ import annotations

import pytest

from kvmesh.transport.frames import is_small
from kvmesh.transport.zmq import transport as zmq_transport
from tests.transport.ends import BACKENDS


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    """The name of each backend that implements the contract in interface.py."""
    return str(request.param)


@pytest.fixture(params=["loop", "thread"])
def receiver(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Where small reads are received: on the event loop (the default), or on the thread for large reads."""
    if request.param == "thread":
        monkeypatch.setattr(zmq_transport, "is_small", lambda *_: False)
    else:
        assert vars(zmq_transport)["is_small"] is is_small
        assert is_small(1, 1)
    return str(request.param)

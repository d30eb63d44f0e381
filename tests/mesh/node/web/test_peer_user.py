"""The user at the other end of a connection on loopback."""

import os
import socket

import pytest

from kvmesh.node.web.peer_user import peer_user
from tests.support.other_user import NOBODY, as_nobody


def test_open_connection_has_its_user_and_a_closed_one_has_none():
    """The kernel reports a closed socket as root's, which would admit anyone who sends a request and leaves."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        accepted, peer = server.accept()
        with accepted:
            assert peer_user(server.getsockname(), peer) == os.geteuid()

            client.close()
            assert peer_user(server.getsockname(), peer) is None


def test_listener_is_not_taken_for_a_peer():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert peer_user(("127.0.0.1", 1), server.getsockname()) is None


@pytest.mark.needs_root("act as another user")
@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::ffff:127.0.0.1")])
def test_connection_of_another_user_is_theirs(family, host):
    with as_nobody():
        client = socket.socket(family)
    with client, socket.create_server(("127.0.0.1", 0)) as server:
        client.connect((host, server.getsockname()[1]))
        accepted, peer = server.accept()
        with accepted:
            assert peer_user(server.getsockname(), peer) == NOBODY

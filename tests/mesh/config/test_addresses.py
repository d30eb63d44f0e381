"""Choosing a node's bind address and the address that it advertises to peers."""

import asyncio
import errno
import socket
from unittest import mock

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.config import addresses
from kvmesh.config.addresses import advertised_address, bind_address, watch_address
from tests.support.waiting import wait_until_async

HERE = {socket.AF_INET: "10.0.0.7", socket.AF_INET6: "fd00::7"}


@pytest.fixture
def routes(monkeypatch):
    """A fake routing table, {address family: reachable hosts}. Each family has one source address."""
    found = {}
    monkeypatch.setattr(
        addresses, "_source_address", lambda family, where: HERE[family] if where[0] in found.get(family, ()) else None
    )
    return found


def test_bind_accepts_an_address_or_an_interface():
    assert bind_address("localhost") == "127.0.0.1"
    assert bind_address("0.0.0.0") == "0.0.0.0"
    assert bind_address("::") == "::"
    assert bind_address("lo") == "127.0.0.1"
    with pytest.raises(SettingsError, match=r"--bind wlan9: use an IP address, .* an interface of this host: .*lo"):
        bind_address("wlan9")


def test_advertised_address_is_the_source_address_for_the_first_remote_peer(routes):
    routes[socket.AF_INET] = {"192.0.2.9"}
    assert advertised_address(["127.0.0.1:1", "192.0.2.9:7951"], is_v6=False) == "10.0.0.7"


def test_advertised_address_without_a_peer_is_that_of_the_default_route(routes):
    routes[socket.AF_INET] = {"192.0.2.1"}
    assert advertised_address([], is_v6=True) == "10.0.0.7"
    routes[socket.AF_INET6] = {"2001:db8::1"}
    assert advertised_address([], is_v6=True) == "fd00::7"
    assert advertised_address([], is_v6=False) == "10.0.0.7"


def test_loopback_address_is_never_advertised(routes):
    """Debian gives the host's own name 127.0.1.1."""
    told = advertised_address(["127.0.1.1:7951"], is_v6=False)
    assert told is None or not told.startswith("127.")


@pytest.mark.parametrize(("source", "told"), [("::ffff:127.0.0.1", None), ("::ffff:10.0.0.7", "10.0.0.7")])
def test_ipv4_mapped_source_address_counts_as_its_ipv4_address(monkeypatch, source, told):
    probe = mock.MagicMock()
    probe.__enter__.return_value.getsockname.return_value = (source, 4000, 0, 0)
    monkeypatch.setattr(socket, "socket", lambda *_: probe)

    assert addresses.address_towards([f"[{source}]:7951"], is_v6=True) == told


def test_guessed_address_is_replaced_by_the_one_that_the_first_peer_used(monkeypatch):
    monkeypatch.setattr(addresses, "ADDRESS_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(addresses, "_own_addresses", lambda *, is_v6: ["172.17.0.1", "10.0.0.5", "10.0.0.6"])
    reached, told = [None, None, "10.0.0.5", "10.0.0.6"], []

    async def run():
        watching = asyncio.create_task(
            watch_address(
                "172.17.0.1", list, told.append, is_v6=False, reached_at=lambda: reached.pop(0) if reached else None
            )
        )
        await wait_until_async(lambda: bool(told), 5.0, "it is told")
        await asyncio.sleep(0.01)
        watching.cancel()

    asyncio.run(run())
    assert (told, reached) == (["10.0.0.5"], ["10.0.0.6"])


def test_lost_advertised_address_is_replaced_by_one_that_routes_to_a_peer(routes, monkeypatch):
    """An address without a route to any peer is not used, since the host may be about to get a new one."""
    monkeypatch.setattr(addresses, "ADDRESS_CHECK_INTERVAL_S", 0.0)
    own, looks, told = ["10.0.0.5", "172.17.0.1"], 0, []

    def look(*, is_v6):
        nonlocal looks
        looks += 1
        if looks == 2:
            raise OSError(errno.EMFILE, "no descriptor is left")
        if looks == 3:
            own.remove("10.0.0.5")
        if looks == 6:
            own.append("10.0.0.7")
            routes[socket.AF_INET] = {"192.0.2.9"}
        return own

    def move(address):
        told.append((address, looks))

    monkeypatch.setattr(addresses, "_own_addresses", look)

    async def run():
        watching = asyncio.create_task(watch_address("10.0.0.5", lambda: ["192.0.2.9:7951"], move, is_v6=False))
        await wait_until_async(lambda: looks > 9, 5.0, "it goes on to look")
        watching.cancel()

    asyncio.run(run())
    assert told == [("10.0.0.7", 6)]

"""Asks the kernel which user has the other end of a TCP connection on loopback (``sock_diag(7)``).

It is one lookup in a hash table, and does not block.
"""

from __future__ import annotations

import socket
import struct
from ipaddress import ip_address
from typing import Any, Final

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_TCP_LISTEN: Final = 10
_ALL_BITS: Final = 0xFFFFFFFF
_REPLY_BYTES_MAX: Final = 4096

_HEADER: Final = struct.Struct("=IHH8x")
"""``nlmsghdr``: length, type, flags."""
_REQUEST: Final = struct.Struct("=BB2xI2s2s16s16s4xII")
"""``inet_diag_req_v2``: family, protocol, states, both ports, both addresses, and a cookie."""
_REPLY: Final = struct.Struct("=xB62xII")
"""``inet_diag_msg``: state, user, inode."""


def peer_user(own: tuple[Any, ...], peer: tuple[Any, ...]) -> int | None:
    """The id of the user whose socket at the address `peer` is connected to `own`; None if the kernel does not say."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(_query(own, peer))
            reply = kernel.recv(_REPLY_BYTES_MAX, socket.MSG_DONTWAIT)
    except OSError:
        return None

    _, kind, _ = _HEADER.unpack_from(reply)
    if kind != _SOCK_DIAG_BY_FAMILY:
        return None

    # A socket that was closed has no inode, and is reported as root's. For one that is gone, the kernel may report a
    # listener on its port.
    state, user, inode = _REPLY.unpack_from(reply, _HEADER.size)
    return int(user) if inode and state != _TCP_LISTEN else None


def _query(own: tuple[Any, ...], peer: tuple[Any, ...]) -> bytes:
    source = ip_address(peer[0])
    destination = ip_address(own[0])
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    ports = peer[1].to_bytes(2, "big"), own[1].to_bytes(2, "big")
    any_cookie = _ALL_BITS, _ALL_BITS

    request = _REQUEST.pack(
        family, socket.IPPROTO_TCP, _ALL_BITS, *ports, source.packed, destination.packed, *any_cookie
    )
    return _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request

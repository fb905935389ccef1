"""Identify the local user at the other end of a loopback connection.

Any user of a machine can connect to its loopback addresses, so a node without TLS serves only its own user and
root. The check reads nothing from the connection.

The kernel is queried through netlink, which takes 23 us. Finding the same line in `/proc/net/tcp` took 5 ms.

Source: sock_diag(7).
"""

from __future__ import annotations

import os
import socket
import struct
from functools import cache
from typing import Final

from raftoral.system.loggers import OwnLogger
from raftoral.transport.addresses import ip_of

log = OwnLogger(__name__)

# From the Linux headers: NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST and TCP_ESTABLISHED.
_SOCK_DIAG: Final = 4
_BY_FAMILY: Final = 20
_REQUEST: Final = 1
_ESTABLISHED: Final = 1
_ANY_STATE: Final = 0xFFFF_FFFF
_NO_COOKIE: Final = 0xFFFF_FFFF
"""Says that the socket is identified by its endpoints alone."""

# A request is a struct nlmsghdr (_HEADER) and a struct inet_diag_req_v2 (_QUERY, _ENDPOINTS and _REST).
_HEADER: Final = struct.Struct("=IHHII")
"""Length, type, flags, sequence number, and the sender's port id."""
_QUERY: Final = struct.Struct("=BBBxI")
"""Address family, protocol, the extensions wanted, and a mask of the TCP states to match."""
_ENDPOINTS: Final = struct.Struct("!HH16s16s")
"""The socket's own port, the remote port, and the two addresses in the same order."""
_REST: Final = struct.Struct("=III")
"""The network interface (0 for any), and the two halves of the cookie."""
_RESPONSE: Final = struct.Struct("=BBBB48xIIII")
"""A struct inet_diag_msg: family, state, two timers; the endpoints, skipped; expiry, two queues, and the user id."""


UNKNOWN_USER: Final = (
    "this system does not report which user connects, so any of them could join the node and read its runs; "
    "use --tls, or --insecure if you trust every user of the machine"
)


def user_rejection(sock: socket.socket) -> str | None:
    """Return the reason to reject an accepted connection because of its user, or None.

    Only loopback connections are checked. A Unix socket is already protected by its file mode.
    """
    if sock.family == socket.AF_UNIX:
        return None
    try:
        client, server = sock.getpeername(), sock.getsockname()
    except OSError:
        return "the connection is closed already"
    # Both ends are (host, port), followed by two more fields for IPv6.
    address = ip_of(client[0])
    if address is None or not address.is_loopback or not is_supported():
        return None
    user = user_of((client[0], client[1]), (server[0], server[1]))
    # User 0 is root.
    if user in (os.geteuid(), 0):
        return None
    if user is None:
        return "the other end has closed the connection already"
    return (
        f"user {user} of this machine may not use this node, which serves user {os.geteuid()} and root; "
        "start it with --insecure if you trust every user of the machine"
    )


@cache
def is_supported() -> bool:
    """Return whether this system reports who owns a connection, as Linux does. If not, log a warning once."""
    # Try it on a connection of this process to itself, whose owner is known.
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        if user_of(client.getsockname(), client.getpeername()) == os.geteuid():
            return True
    log.warning(
        "this system does not report which user owns a connection, so the node cannot tell "
        "the users of this machine apart"
    )
    return False


def user_of(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    """Return the user id that owns the socket ``client``, which is connected to ``server`` on this machine.

    Returns None if the system does not report it, or if the socket is closed, which the kernel attributes to root.
    """
    (client_host, client_port), (server_host, server_port) = client[:2], server[:2]
    family = socket.AF_INET6 if ":" in client_host else socket.AF_INET
    try:
        addresses = [socket.inet_pton(family, host) for host in (client_host, server_host)]
    except OSError:  # A host is not an IP address.
        return None
    request = _QUERY.pack(family, socket.IPPROTO_TCP, 0, _ANY_STATE)
    request += _ENDPOINTS.pack(client_port, server_port, *addresses)
    request += _REST.pack(0, _NO_COOKIE, _NO_COOKIE)
    size = _HEADER.size + len(request)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
            kernel.send(_HEADER.pack(size, _BY_FAMILY, _REQUEST, 0, 0) + request)
            response = kernel.recv(4096)
    except OSError, AttributeError:  # Other systems have no netlink.
        return None
    _, response_type, _, _, _ = _HEADER.unpack_from(response)
    # The kernel has responded with an error, as when it has no such socket.
    if response_type != _BY_FAMILY:
        return None
    _, state, _, _, _, _, _, user = _RESPONSE.unpack_from(response, _HEADER.size)
    return user if state == _ESTABLISHED else None

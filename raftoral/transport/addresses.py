"""Parse, resolve and classify network addresses."""

from __future__ import annotations

import asyncio
import socket
from ipaddress import IPv4Address, IPv6Address, ip_address

from raftoral.errors import UsageError


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` (``[::1]:7400`` for IPv6) into host and port. Raises `UsageError` if malformed."""
    host, colon, port = address.rpartition(":")
    is_port = port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 65_536
    if colon and host and is_port:
        return host.removeprefix("[").removesuffix("]"), int(port)
    raise UsageError(
        f"{address!r:.300} is not a valid address; write host:port, such as 127.0.0.1:7400"
    )


async def resolve_all(address: str) -> list[str]:
    """Resolve ``address``. Return one ``name/ip:port`` per machine if there are several, else ``[address]``.

    With TLS, each machine must present a certificate for the name. A name that cannot be resolved is returned
    unchanged, so that dialling it reports the error.
    """
    host, port = split_address(address)
    if ip_of(host) is not None:
        return [address]
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM
        )
    except OSError:
        return [address]
    # Use a single address family, so that a dual-stack machine counts once.
    family = min(each[0] for each in address_infos)
    hosts = sorted({str(each[4][0]) for each in address_infos if each[0] == family})
    if len(hosts) == 1:
        return [address]
    return [f"{host}/[{ip}]:{port}" if ":" in ip else f"{host}/{ip}:{port}" for ip in hosts]


def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """Parse ``host`` as an IP address, with or without brackets. Return None if it is a name."""
    try:
        return ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is ``localhost`` or a loopback address, with or without brackets."""
    if host.lower().rstrip(".") == "localhost":
        return True
    address = ip_of(host)
    return address is not None and address.is_loopback

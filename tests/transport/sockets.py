"""TCP transports on free ports."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from raftoral.ids import Millis
from raftoral.transport.tcp import TcpTransport

if TYPE_CHECKING:
    from raftoral.transport.base import Local

WALL = Millis(1_700_000_000_000)


def tcp_transport(local: Local, listen: str = "127.0.0.1:0", **options) -> TcpTransport:
    """Return a transport on a free port."""
    return TcpTransport(
        local, listen, wall=lambda: WALL, random_below=Random(1).randrange, **options
    )

"""The interface of the protocols that carry a tunnel's bytes.

Where nodes can reach each other only through an HTTP proxy, their connection runs inside a WebSocket or a gRPC stream.
That is a *tunnel* (`raftoral.transport.tunnels.tunnel`), and its *payload* is the bytes that plain TCP would carry.
"""

from __future__ import annotations

from abc import ABC, abstractmethod


class Carrier(ABC):
    """Wraps a byte stream in another protocol, without I/O."""

    def __init__(self, url: str | None) -> None:
        """``url`` is the address to dial, or None at the listening end."""
        self.url = url
        self.pending = bytearray()
        """The payload to send. The tunnel appends to it, and `outgoing` removes what it wraps."""
        self.end_reason = ""
        """Why the stream has failed or ended. Empty while it works."""

    @abstractmethod
    def receive(self, data: bytes) -> bytes:
        """Return the payload in ``data``, including any that precedes an error. Errors set ``end_reason``."""

    @abstractmethod
    def outgoing(self) -> bytes:
        """Wrap as much of ``pending`` as may be sent now, and return the bytes for the socket."""

    @abstractmethod
    def finish(self) -> None:
        """End the stream, so that a proxy delivers the last payload and reports no error."""

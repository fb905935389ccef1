"""The handshake of a member, for tests that play one on a raw socket."""

from raftoral.transport.base import Local
from raftoral.transport.frame import Kind, encode, frame_of
from raftoral.transport.handshake import PROOF, hello_frame


def greeting(node, *, is_bulk=False):
    """Return all that a node of the cluster `c` sends to open a connection."""
    hello = hello_frame(Local("c", node, f"n{node}"), 0, is_bulk=is_bulk, offers_proof=True)
    return b"".join(map(encode, (hello, PROOF, frame_of(Kind.PROVED, 0))))

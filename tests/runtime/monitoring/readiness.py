"""The helpers of `test_readiness.py` that other tests use too."""

from raftoral.raft.messages import MessageType
from raftoral.transport.frame import Kind


def withhold(pods, group, node):
    """Lose a group's entries and snapshots on their way to a node."""

    def loses(_sender, to, frame):
        if frame.kind is Kind.RAFT and to == node:
            lost = group, MessageType.APPEND
            frame.body[:] = [each for each in frame.body if (each[0], each[1][0]) != lost]
        return to == node and frame.group == group

    pods.network.loses = loses

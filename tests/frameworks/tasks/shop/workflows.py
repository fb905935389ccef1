from raftoral import ReceiveSignal, durable


@durable
def order():
    """Wait for a signal."""
    yield from ReceiveSignal("paid")

"""A listener for `test_barrier`, where pytest would rewrite its `assert`."""

from raftoral import ReceiveSignal


def asserting(step):
    """Check each note, and take a step for it."""
    while True:
        note = yield from ReceiveSignal("note")
        assert note is None
        yield from step("note")

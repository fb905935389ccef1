"""The helpers of `test_clients.py` that other tests use too."""

import socket
from contextlib import contextmanager

from raftoral.replay.errors.failures import KINDS, attempt_failure


def kind_of(activity, *arguments):
    """Return the kind of the error that a call raises, for a step that does not declare it."""
    return kinds_of(activity, *arguments)[0]


def kinds_of(activity, *arguments):
    """Return that kind, and the one for a step that declares the error."""
    try:
        activity(*arguments)
    except Exception as error:
        return attempt_failure(error)[4][KINDS]
    raise AssertionError("the call succeeded")


@contextmanager
def refusing():
    """Yield a port that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]

"""Under gevent, a client leaves the requests' thread as it was, and a node is refused."""

import pytest

from tests.host.programs import Folder

pytestmark = [pytest.mark.long, pytest.mark.processes]

APP = """
from raftoral import Log, durable

@durable
def double(n: int):
    yield from Log("doubling")
    return 2 * n
"""
PROGRAM = """
from gevent import monkey
monkey.patch_all()
import asyncio, sys
import gevent, greenlet, pytest
from raftoral import BlockingNode, UsageError

def state():
    return asyncio._get_running_loop(), sys.get_asyncgen_hooks()

def request(node, n):
    assert state() == before
    result = node.run("double", n)
    assert state() == before
    return result

before = state()
with BlockingNode(data="data", role="client") as one, BlockingNode(data="data", role="client") as other:
    requests = [gevent.spawn(request, one if n % 2 else other, n) for n in range(20)]
    assert [each.get() for each in requests] == [*range(0, 40, 2)]
    assert asyncio.run(asyncio.sleep(0.01, "its own loop")) == "its own loop"
assert (state(), greenlet.gettrace()) == (before, None)
with pytest.raises(UsageError, match="real threads"):
    BlockingNode(data=":memory:", listen="127.0.0.1:0").start()
assert state() == before
"""


@pytest.mark.release
def test_the_loop_of_a_client_is_hidden_from_other_greenlets(tmp_path):
    """Django refuses queries in a thread that seems to run a loop."""
    folder = Folder(tmp_path, app=APP, program=PROGRAM)
    with folder.start():
        folder.run("program.py")

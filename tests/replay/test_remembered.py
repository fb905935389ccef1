"""The containers of an attempt's `Memory`, which are created on first use."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from raftoral import UsageError
from raftoral.replay.activity.remembered import Memory, _OnFirstUse


def test_attempts_share_no_state():
    """A name that one attempt has claimed is free in another, and its parts to repeat are its own."""
    first, second = Memory(), Memory()
    first.claim("part")
    first.redo["part"] = None
    second.claim("part")
    assert (first.redo, second.redo) == ({"part": None}, {})
    with pytest.raises(UsageError, match="part"):
        first.claim("part")


def test_threads_that_create_a_container_at_once_get_the_same_one():
    """The barrier keeps each from storing its container until both have created one."""
    barrier = Barrier(2)

    def create():
        barrier.wait(30)
        return []

    class Holder:
        items = _OnFirstUse(create)

    holder = Holder()
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda _: holder.items, range(2))
    assert first is second is holder.items

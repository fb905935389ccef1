"""The stack of another thread is read safely."""

import threading

from raftoral.system.frames import stack_of


def test_a_stack_is_read_until_its_thread_has_ended():
    """The innermost frame comes first."""
    arrived, done = threading.Event(), threading.Event()

    def descend(depth):
        if depth:
            descend(depth - 1)
        else:
            arrived.set()
            done.wait()

    thread = threading.Thread(target=descend, args=(200,))
    thread.start()
    arrived.wait()
    names = [frame.f_code.co_name for frame in stack_of(thread.ident)]
    done.set()
    thread.join()
    assert (names.count("descend"), names[-1]) == (201, "_bootstrap")
    assert stack_of(thread.ident) == []

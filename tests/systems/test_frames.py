"""The stack of another thread is read safely."""

import gc
import sys
import threading

import pytest

from raftoral.system.frames import stack_of


@pytest.mark.parametrize("is_enabled", [True, False])
def test_no_collection_starts_while_frames_are_created(is_enabled):
    """Its finalizers could let the thread free a frame. The collector's setting stays."""
    arrived, done, collected_in = threading.Event(), threading.Event(), []

    def descend(depth):
        if depth:
            descend(depth - 1)
        else:
            arrived.set()
            done.wait()

    def on_collection(_phase, _info):
        collected_in.append(sys._getframe(1).f_code.co_name)

    thread, threshold = threading.Thread(target=descend, args=(200,)), gc.get_threshold()
    thread.start()
    arrived.wait()
    gc.collect(0)
    gc.callbacks.append(on_collection)
    gc.set_threshold(100)
    try:
        if not is_enabled:
            gc.disable()
        frames = stack_of(thread.ident)
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable()
        gc.set_threshold(*threshold)
        gc.callbacks.remove(on_collection)
        done.set()
        thread.join()
    assert [frame.f_code.co_name for frame in frames].count("descend") == 201
    if sys.version_info < (3, 12):
        assert "stack_of" not in collected_in

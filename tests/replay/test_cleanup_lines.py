"""Which yields count as clean-up. The result must be the same on every version of Python."""

from __future__ import annotations

import pytest

from raftoral.replay.bytecode.cleanup import Handlers

SOURCES = [
    """
    try:
        yield
    finally:
        yield  # cleanup
        x = yield from f(  # cleanup
            1,
        )
    yield
    """,
    """
    for _ in f():
        try:
            if (yield): break
            if (yield): continue
            return (yield)
        finally: yield  # cleanup
    """,
    """
    try: pass
    finally: yield  # cleanup
    """,
    """
    with f():
        yield
        try:
            yield
        finally:
            with f():
                yield  # cleanup
        yield
    """,
    """
    try:
        yield  # guarded
    except KeyError:
        yield
    except OSError as error:
        yield  # cleanup
        raise ValueError from error
    except:
        yield
        if f():
            return
        yield  # cleanup
        raise
    else:
        yield
    """,
    """
    try:
        yield  # guarded
    except OSError:
        for _ in f():
            try:
                yield  # cleanup
            except KeyError:
                yield  # cleanup
        raise
    """,
    """
    try:
        yield  # guarded
    except OSError:
        try:
            yield  # guarded
            raise ValueError
        except ValueError:
            pass
    try:
        yield  # guarded
    except OSError:
        while True:
            yield
    """,
    """
    try:
        try:
            yield  # guarded
        finally:
            yield  # cleanup guarded
    except OSError:
        pass
    """,
    """
    try:
        yield
    finally:
        try:
            try:
                yield  # cleanup
            finally:
                yield  # cleanup
        except OSError:
            yield  # cleanup
    """,
]


@pytest.mark.parametrize("body", SOURCES, ids=range(len(SOURCES)))
def test_the_marked_lines_are_found(body):
    """The comments in each source are the expected result."""
    source, names = f"def flow():{body}", {}
    exec(source, names)
    found = Handlers(names["flow"].__code__)
    lines = list(enumerate(source.splitlines(), 1))
    assert found.cleanup == {n for n, line in lines if "cleanup" in line}
    assert found.guarded == {n for n, line in lines if "guarded" in line}

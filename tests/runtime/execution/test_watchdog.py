"""Steps that compute too long, in the thread that runs them."""

from __future__ import annotations

import itertools
import logging
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import raftoral
from raftoral.codec import pack, unpack_trusted
from raftoral.owner.snapshot import Snapshot
from raftoral.runtime.execution.replays.watchdog import (
    CHECKS_PER_LIMIT,
    CONVERSION_LIMITS,
    StepTooLong,
    Watchdog,
)
from raftoral.values.limits import VALUE_BYTES_MAX
from tests.runtime.execution import aborts
from tests.runtime.executors import ByHand

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def by_hand() -> Iterator[ByHand]:
    """Return a watchdog over this thread that looks when it is told to."""
    made = ByHand()
    made.start()
    yield made
    made.stop()


@pytest.fixture
def watchdog() -> Iterator[Watchdog]:
    """Return a watchdog over this thread with a limit of 50 ms."""
    made = Watchdog(0.05)
    made.start()
    yield made
    made.stop()


def spin(seconds: float) -> None:
    """Compute for a while, in Python."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def seen(watchdog: Watchdog, looks: int) -> None:
    """Compute until it was seen so often."""
    for _ in range(looks):
        watchdog.check()


# ------------------------------------------------------------------ by looks
def test_a_step_is_stopped_by_one_look_too_many(by_hand: ByHand) -> None:
    """A step may be seen as often as a limit has looks; the next look ends it, and nothing else."""
    for _ in range(3):
        with by_hand:
            seen(by_hand, CHECKS_PER_LIMIT)
        seen(by_hand, 2 * CHECKS_PER_LIMIT)  # between steps nothing is counted
        with pytest.raises(StepTooLong), by_hand:
            seen(by_hand, CHECKS_PER_LIMIT + 1)


LARGE = pack([bytes(VALUE_BYTES_MAX)])


def test_each_conversion_of_a_large_value_restarts_the_limit(by_hand):
    """Each also sends the heartbeats. A small value does neither."""
    heartbeats = []
    by_hand.keep_alive = partial(heartbeats.append, None)
    with by_hand:
        for _ in range(CONVERSION_LIMITS):
            seen(by_hand, CHECKS_PER_LIMIT)
            unpack_trusted(LARGE)
    assert len(heartbeats) == CONVERSION_LIMITS
    with pytest.raises(StepTooLong), by_hand:
        convert_forever(by_hand, pack([0]))
    assert len(heartbeats) == CONVERSION_LIMITS


def convert_forever(watchdog, data):
    """Convert a value after each check."""
    while True:
        seen(watchdog, 1)
        unpack_trusted(data)


@pytest.mark.parametrize(
    ("checks_allowed", "checks"), [(0, (CONVERSION_LIMITS + 1) * CHECKS_PER_LIMIT), (2, 2)]
)
def test_an_endless_loop_of_conversions_is_aborted(by_hand, checks_allowed, checks):
    """A call that can be repeated in a thread gets no more time."""
    by_hand.limit_s, by_hand.interval_s = 1.0, 1 / CHECKS_PER_LIMIT  # Their sums are exact.
    heartbeats = []
    by_hand.keep_alive, by_hand.checks_allowed = partial(heartbeats.append, None), checks_allowed
    with pytest.raises(StepTooLong), by_hand:
        convert_forever(by_hand, LARGE)
    assert len(heartbeats) == checks


def in_file(name, source):
    """Return the function ``call`` of a source, as if it were in a file of the library."""
    file, names = Path(raftoral.__file__).parent / name, {}
    exec(compile(source, file, "exec"), names)
    return names["call"]


LOOK = "def call(watchdog, count):\n    while count := count - 1: watchdog.check()"


@pytest.mark.parametrize("name", ["convert/tagged_decode.py", "codec.py", "owner/snapshot.py"])
def test_one_long_conversion_does_not_count_against_the_code(by_hand, name):
    """But it is not endless, and the code gets no new limit by it."""
    convert = in_file(name, LOOK)
    by_hand._cpu_time = partial(next, itertools.count(0, by_hand.interval_s))
    with by_hand:
        seen(by_hand, 1)
        convert(by_hand, 3 * CHECKS_PER_LIMIT)
        assert by_hand.line == ""
        seen(by_hand, CHECKS_PER_LIMIT - 1)
        with pytest.raises(StepTooLong):
            seen(by_hand, 1)
        by_hand.reset()
    with pytest.raises(StepTooLong), by_hand:
        convert(by_hand, (CONVERSION_LIMITS + 2) * CHECKS_PER_LIMIT)


def test_a_validator_in_a_conversion_is_the_applications_code(by_hand):
    """It has only the usual limit."""
    convert = in_file("codec.py", "def call(validator): validator()")
    with pytest.raises(StepTooLong), by_hand:
        convert(partial(seen, by_hand, CHECKS_PER_LIMIT + 1))


@pytest.mark.long
def test_comparing_large_state_sends_heartbeats(by_hand):
    """A handler runs on the node's loop, and has no second try in a thread."""
    heartbeats, rows = [], [{"id": each} for each in range(20_000)]
    by_hand.keep_alive = partial(heartbeats.append, None)
    snapshot = Snapshot(lambda: len(rows), None)
    assert len(heartbeats) == 4
    assert not snapshot.differs()
    assert len(heartbeats) == 8


def test_a_conversion_in_another_thread_sends_no_heartbeat(by_hand):
    """Only the node's loop may use its connections."""
    threads = []
    by_hand.keep_alive = lambda: threads.append(threading.get_ident())
    with ThreadPoolExecutor() as pool:
        pool.submit(unpack_trusted, LARGE).result()
    unpack_trusted(LARGE)
    assert threads == [threading.get_ident()]


def test_each_item_has_the_limit_for_itself(by_hand: ByHand) -> None:
    """Within one step, many items may be seen more often together, and none alone."""
    with by_hand:
        for _ in by_hand.each(range(12)):
            seen(by_hand, CHECKS_PER_LIMIT)
    with pytest.raises(StepTooLong), by_hand:
        list(map(partial(seen, by_hand), by_hand.each([0, CHECKS_PER_LIMIT + 1, 0])))


def test_handlers_of_a_stopped_step_are_seen_anew(by_hand: ByHand) -> None:
    """What a step's own handlers compute is limited as well: each has the looks of a step."""
    stopped = 0

    def step() -> None:
        nonlocal stopped
        try:
            while True:
                by_hand.check()
        finally:
            stopped += 1
            while True:
                by_hand.check()

    with pytest.raises(StepTooLong), by_hand:
        step()
    assert stopped == 1


@pytest.mark.parametrize("later_checks", [0, 2])
def test_a_step_ends_although_a_finalizer_has_discarded_its_abort(by_hand, later_checks):
    """Each import runs such a callback. The step is aborted again by a later check, or else at its end."""
    reached = []

    def step():
        referent = set()
        reference = weakref.ref(referent, lambda _: seen(by_hand, CHECKS_PER_LIMIT + 1))
        del referent
        assert (reference(), by_hand.aborts) == (None, 1)
        reached.append("finalized")
        seen(by_hand, later_checks)
        reached.append("end")

    with pytest.raises(StepTooLong), by_hand:
        step()
    assert reached == (["finalized"] if later_checks else ["finalized", "end"])


@pytest.mark.long
def test_a_debugger_works_behind_a_step_that_was_stopped() -> None:
    """What was raised too late is taken back whole: Python 3.11 would hang in the next traced call."""
    program = """
import sys
from raftoral.runtime.execution.replays.watchdog import CHECKS_PER_LIMIT, StepTooLong
from tests.runtime.executors import ByHand

watchdog = ByHand()
watchdog.start()
try:
    with watchdog:
        for _ in range(CHECKS_PER_LIMIT + 1):
            watchdog.check()
except StepTooLong:
    pass
sys.settrace(lambda *_: None)
(lambda: print("traced"))()
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    assert done.stdout == "traced\n"


# ------------------------------------------------------------------ by the clock
@pytest.mark.long
def test_a_long_step_is_left(watchdog: Watchdog) -> None:
    """A step beyond the limit is left by `StepTooLong`, and the next one runs as ever."""
    for _ in range(5):
        with pytest.raises(StepTooLong), watchdog:
            spin(10)
        with watchdog:
            pass


@pytest.mark.long
def test_a_step_is_not_left_before_its_limit() -> None:
    """However it is scheduled, a step has the limit for itself."""
    made = Watchdog(0.4)
    made.start()
    began = time.monotonic()
    with pytest.raises(StepTooLong), made:
        spin(60)
    took = time.monotonic() - began
    made.stop()
    assert took >= 0.4


@pytest.mark.long
def test_no_handler_of_a_workflow_swallows_it(watchdog: Watchdog) -> None:
    """`except Exception` does not catch it; what a handler computes too long is left as well."""

    def step() -> None:
        try:
            try:
                spin(60)
            except Exception:
                pytest.fail("it was swallowed")
        finally:
            spin(60)

    with pytest.raises(StepTooLong), watchdog:
        step()


@pytest.mark.long
def test_a_step_that_ends_as_it_is_stopped_leaves_nothing_behind(watchdog: Watchdog) -> None:
    """Steps about as long as the limit either end or are left; nothing is raised afterwards."""
    for _ in range(40):
        try:
            with watchdog:
                spin(0.05)
        except StepTooLong:
            pass
        spin(0.002)


def test_a_stop_just_before_it_sleeps_ends_it() -> None:
    """It would wait for a step that never begins, and with it everybody who stops the node."""
    watchdog = Watchdog(0.01)
    clear = watchdog._step_started.clear

    def too_late() -> None:
        watchdog._stop.set()
        watchdog._step_started.set()
        clear()

    watchdog._step_started.clear = too_late  # type: ignore[method-assign]
    watchdog.start()
    watchdog._thread.join(5)
    assert not watchdog._thread.is_alive()


# ------------------------------------------------------------------ locks and log records
@pytest.mark.sampled
@pytest.mark.parametrize("name", aborts.CALLS)
def test_an_aborted_loop_leaves_no_lock_taken(name):
    """Wherever the abort falls, another thread can make the same call."""
    aborts.abort_loops(aborts.CALLS[name], 15)


@pytest.mark.parametrize("name", ["print", "acquire", "with"])
def test_an_abort_during_the_wait_for_a_lock_leaves_it_free(name):
    """Python would raise it between the wait and the block that releases the lock."""
    aborts.abort_wait(aborts.CALLS[name])


@pytest.mark.parametrize("call", aborts.ENDLESS)
def test_each_kind_of_endless_code_has_a_safe_instruction(call):
    """It may have no call, or no loop."""
    aborts.abort_endless(call)


def logger_with(*emitters):
    """Return a logger with a handler for each function."""
    log = logging.Logger("shop")
    for emit in emitters:
        log.addHandler(logging.Handler())
        log.handlers[-1].emit = emit
    return log


def test_a_loop_that_logs_is_aborted_between_records(by_hand):
    """Each record reaches all handlers, in order."""
    first, last = [], []
    log = logger_with(first.append, lambda _: by_hand.check(), last.append)
    with pytest.raises(StepTooLong), by_hand:
        list(map(log.warning, range(100)))
    assert [each.msg for each in last] == [*range(CHECKS_PER_LIMIT + 1)]
    assert first == last
    log.warning("outside a step")


def test_the_wait_of_a_log_handler_is_not_the_steps_time(by_hand):
    """The step goes on to its next line."""
    records, by_hand._cpu_time, by_hand.checks_allowed = [], lambda: 0.0, 6
    log = logger_with(lambda _: seen(by_hand, 100), records.append)
    with by_hand:
        log.warning("first")
        log.warning("second")
    assert len(records) == 2


def test_a_loop_in_a_log_handler_or_a_context_manager_is_aborted():
    """An argument's `__str__` runs in the handler."""

    class Endless:
        def __enter__(self):
            while True:
                time.sleep(0.001)

        def __exit__(self, *_): ...

        def __str__(self):
            while True:
                pass

    with aborts.watching() as watchdog:
        with pytest.raises(StepTooLong), watchdog:
            logger_with(logging.LogRecord.getMessage).warning("%s", Endless())
        with pytest.raises(StepTooLong), watchdog, Endless():
            pass

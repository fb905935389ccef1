"""An exiting process waits once for its uninterruptible attempts, and delays new ones only briefly."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

from raftoral.runtime.base.stop_wait import StopWait
from raftoral.runtime.execution.activities.exit_gate import GRACE_MIN_S, REOPEN_AFTER_S, ExitGate
from tests.runtime.remote.rig import in_virtual_time


@in_virtual_time
async def test_each_attempt_has_one_grace_period_and_the_gate_reopens_without_a_stop():
    """The attempt that it has kept then returns to its run."""
    loop, returned = asyncio.get_running_loop(), []
    sink = SimpleNamespace(loop=loop, report_exit=returned.append)
    gate = ExitGate(sink, lambda attempt: gate.withdraw(attempt))
    overdue, kept = Mock(over=False, begun_at=loop.time() - 60), Mock(begun_at=None)
    await gate.finish([overdue], StopWait(8), close=True, uses_grace=True)
    gate.run(kept, None)
    recent = Mock(begun_at=loop.time() - 1)
    alone = gate.watch_grace(lambda: [overdue, kept], 8)
    beside_long_step = gate.watch_grace(lambda: [overdue, recent], 8)
    in_flight = [overdue, recent]
    beside_short_step = gate.watch_grace(lambda: in_flight, 8)
    assert not alone()
    await asyncio.sleep(2 * GRACE_MIN_S)
    assert (alone(), beside_short_step(), returned) == (True, False, [])
    in_flight.remove(recent)
    assert beside_short_step()
    await asyncio.sleep(REOPEN_AFTER_S)
    after_reopening = gate.watch_grace(lambda: [overdue], 8)
    assert (returned, beside_long_step()) == ([kept], False)
    await asyncio.sleep(1.1)
    assert (beside_long_step(), after_reopening()) == (True, False)

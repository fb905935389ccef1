"""An exiting process waits once for its uninterruptible attempts, and delays new ones only briefly."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftoral.runtime.execution.activities.exit_gate import GRACE_MIN_S, REOPEN_AFTER_S, ExitGate
from tests.runtime.remote.rig import in_virtual_time


@in_virtual_time
async def test_each_attempt_has_one_grace_period_and_the_gate_reopens_without_a_stop():
    """The attempt that it has kept then returns to its run."""
    loop, returned = asyncio.get_running_loop(), []
    sink = SimpleNamespace(loop=loop, report_exit=returned.append)
    gate = ExitGate(sink, lambda attempt: gate.withdraw(attempt))
    overdue, kept = Mock(over=False, begun_at=loop.time() - 60), Mock(begun_at=None)
    await gate.finish([overdue], 8, close=True, uses_grace=True)
    gate.run(kept, None)
    recent = Mock(begun_at=loop.time() - 1)
    assert gate.remaining_grace_s([overdue, kept], 8) == GRACE_MIN_S
    assert gate.remaining_grace_s([overdue, recent], 8) == pytest.approx(7, abs=0.1)
    assert not returned
    await asyncio.sleep(REOPEN_AFTER_S + 1)
    assert (returned, gate.remaining_grace_s([overdue], 8)) == ([kept], 8)

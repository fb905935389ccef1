"""``self.started`` in a test block."""

from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.testing.blocks import run_trial

TEXT = """
activity lease.end() -> timestamp timeout 1s idempotent
workflow w version 1 (since: timestamp) -> duration {
  sleep 1d
  compute ends = lease.end()
  sleep until ends
  return self.started - since
}
test "t" for w {
  given (since: self.started - 2h)
  mock lease.end returns self.started + 90d
  expect elapsed == 90d and result == 2h
  expect self.started == 2026-01-01T00:00:00Z
}
"""


def test_a_test_can_name_its_start_time():
    """It is the same in the input, in a mock that is called later, and in the workflow."""
    program = compile_source(Source("w.rwf", TEXT))
    assert run_trial(program.tests[0], program).wrong == ()

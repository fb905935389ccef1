"""The warnings about runs in the log of a node with encryption."""

from raftoral.machines.events import Warned
from raftoral.runtime.base.encryption import PrivateLogs
from raftoral.runtime.execution.replays.run_logs import write_warning


def test_only_the_part_that_may_quote_a_value_is_hidden(caplog):
    """The names of steps and signals are not secret."""
    logs = PrivateLogs()
    logs.install()
    try:
        write_warning(Warned("r", "step `50%s` ran twice"), None)
        write_warning(Warned("r", "signal pin is invalid", detail="1234"), None)
    finally:
        logs.remove()
    assert caplog.messages == [
        "run r: step `50%s` ran twice",
        "run r: signal pin is invalid: encrypted",
    ]

"""The helpers of `test_reasons.py` that other tests use too."""

from raftoral.machines.runs import restored_runs

TIMER = (
    "the cluster was restored, and a timer is due that a lost message or change of version may have preceded. "
    "Repeat those from before that timer. Then resume the run, which fires the timer. Repeat later ones only after that"
)

ONCE = "the cluster was restored, and this at_most_once step may have been done already: pay (a/b)"

UNREGISTERED = (
    "activity pay (step `a`) is not registered. Add it to the node's Registry; "
    "the run resumes when a node restarts with the fix"
)

LOST_OWNERS = (
    "pay (a) lost 5 owners in a row; it may be what ends their processes. "
    "If it crashes or holds the GIL, declare it with process=True"
)

LOST_SQL = (
    "activity pay (step `a`) is not attempted: the database db has lost the SQL of this run's"
)

PARKS = [
    ("bug", 1, "KeyError: 'pay (a) lost 5 owners in a row'"),
    ("bug", 1, "the reason is not stored, since the run is encrypted"),
    ("bug", 1, "KeyError: 1 at app.py:7; its clean-up has not run"),
    ("bug_after_cleanup", 1, "KeyError: 1 at app.py:7; its clean-up has already run"),
    ("slow_code", 1, "a step computes for 2 s"),
    ("crashing_code", 1, "its workflow code may be what ends the nodes' processes: it was running"),
    ("interrupted_step", 1, LOST_OWNERS),
    ("interrupted_step", 1, "pay (all[0]/a) was interrupted 5 times in a row: it was killed"),
    ("missing_activity", 0, UNREGISTERED),
    ("missing_code", 0, UNREGISTERED.replace("`a`", "`undo/a`")),
    ("missing_code", 0, "the reason is not stored, since the run is encrypted"),
    ("missing_rows", 0, LOST_SQL),
    ("missing_rows", 0, LOST_SQL.replace("`a`", "`undo/a`")),
    ("missing_rows", 0, "activity pay (step `a`) is not attempted: its database lacks the row of"),
    ("refused_start", 0, "it cannot start: no workflow named fare is deployed"),
    ("unassigned", 0, "no member of the group is up yet"),
    ("lost_field", 1, "its next generation would lose the stored field `a`"),
    ("target_version", 1, "the target of a message is on a version that refuses it: `add`"),
    ("restored_step", 1, ONCE),
    ("restored_repeat", 1, restored_runs.park_reason("pay", "a", restored_runs.UNDECLARED_REASON)),
    ("restored_timer", 1, TIMER),
    ("restored_signal", 1, restored_runs.signal_reason(1)),
    ("closed", 1, restored_runs.CLOSED_REASON),
    ("restored", 1, "the cluster was restored, and the lost one took another path"),
    ("unread_outbox", 1, "a timer is due, but an outbox is not being delivered: it may hold"),
    ("stalled", 1, "it has stalled: it waits for nothing"),
]

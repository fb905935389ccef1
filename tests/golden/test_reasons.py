"""The sentences that code still reads. Stored runs and nodes of 2.0 have them, so they never change."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftoral.interface import park_codes
from raftoral.interface.operations import lanes
from raftoral.machines import deduplication, reasons, send_queue
from raftoral.machines.asks import asks
from raftoral.machines.legacy import state
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import runs
from raftoral.machines.retry import effectless, plans
from raftoral.machines.runs import held_runs, mail, restored_runs
from raftoral.owner import decisions, interruptions, obstacles, stalls
from raftoral.registry import calls, loader
from raftoral.replay.errors import failures
from raftoral.runtime.base import long_requests
from raftoral.runtime.control.retry import fork_refusals
from raftoral.runtime.execution.replays import replay_errors
from raftoral.security import tls
from raftoral.transport import base, handshake
from tests.golden.reasons import LOST_OWNERS, ONCE, PARKS, TIMER, UNREGISTERED

ROOT = Path(__file__).parents[2] / "raftoral"

START = (
    "the cluster was restored, and its delayed start is due, which a lost cancellation may have preceded. "
    "Repeat the lost requests, and then resume the run"
)
WAIT = SimpleNamespace(
    path="a",
    owners_lost=range(1, 6),
    cancelling=False,
    effect=SimpleNamespace(call=SimpleNamespace(activity="pay")),
)

STORED = [
    (runs.NOBODY_YET, "no member of the group is up yet"),
    (state._NOBODY_UP, "no member of the group is up"),
    (restored_runs.ANY_REASON, "the cluster was restored, and "),
    (restored_runs.TIMER_REASON, TIMER),
    (
        restored_runs.SIGNAL_REASON,
        "the cluster was restored, and an outbox has delivered a signal again that was sent at ",
    ),
    (restored_runs.park_reason("pay", "a/b"), ONCE),
    (asks.PARK_REASON, "the target of a message is on a version that refuses it: "),
    (reasons.TIME_LIMIT, "it has not ended within its time limit of "),
    (queued_runs.DELAYED, "its start is delayed"),
    (restored_runs.START_REASON, START),
    (queued_runs.REASON, "it waits in queue "),
    (held_runs.TURN_REASON, "it waits for its turn after a hold"),
    (fork_refusals.REPLACED, "it was replaced by its fork "),
    (send_queue.CLOSED, "its parent ended, or waits for it no longer"),
    (
        plans.PAST_WORK_PREFIX + effectless.REFUSAL,
        "in edition 2, a retry never goes back past work",
    ),
    (stalls.REASON, "it has stalled: "),
    (stalls.SLOW_REASON, "a step computes for "),
    (stalls.CRASH_REASON, "its workflow code may be what ends the nodes' processes: "),
    (decisions.crash_loop_reason(WAIT, 0)[: len(LOST_OWNERS)], LOST_OWNERS),
    (obstacles.WITHHELD, "the reason is not stored, since the run is encrypted"),
    (calls.refusal("pay", "a", calls._NOT_REGISTERED), UNREGISTERED),
    (
        calls.offer_refusal("pay", "a", calls.NOT_OFFERED),
        "activity pay (step `a`) has remote=True, but no worker or node registers it; "
        "the run resumes when a worker or node starts whose activity takes this call",
    ),
    (loader.NOT_REGISTERED, "is a Python workflow that this application does not register"),
    (
        deduplication.reused_id_message("a"),
        "the request id a was already used for another operation or other arguments; use a new id for a new request",
    ),
    (interruptions.PERMIT_LOST, "its node could not renew its permit"),
    (interruptions.TASK_CANCELLED, "something in the application cancelled its task"),
    (interruptions.WORKER_LOST, "its worker was lost"),
    (interruptions.WORKER_STOPPED, "its worker was stopped"),
    (interruptions.WORKER_REFUSED, "its worker could not continue it"),
    (replay_errors._COMMANDS, "to investigate: "),
    (failures.UNSTARTED_AT_DEADLINE, "no result within the deadline: attempt"),
]
"""Runs, histories and outbox rows hold these, so later releases read what earlier ones wrote."""

SENT = [
    (mail.MAILBOX_FULL, "which is the limit; try again when the run has received some"),
    (
        tls.LISTENER_SPEAKS_TLS,
        "the listening node speaks TLS, the dialling one does not; start both with --tls, or both without",
    ),
    (lanes.WAITS_FULL, "too many requests are waiting at this node"),
    (long_requests.STILL_RUNNING, "the run's history is still being checked; try again"),
    (base.REMOVED, "it was removed from the cluster"),
    (handshake.STARTING, "the called node is still starting"),
]
"""Nodes, workers and clients of earlier releases match these in what they receive, and send them."""

PHRASES = [
    # Stored in a run's reason or in its history.
    ("raftoral resume", "transactions/steps.py", "transactions/lost_runs.py", "registry/calls.py"),
    (" needs the activity ", "registry/loader.py", "registry/calls.py"),
    ("has already run", "replay/display/text.py", "machines/records/park_kinds.py"),
    (", and {more} more", "owner/core.py"),  # Read by `interface.explanations`.
    (loader.NOT_REGISTERED, "machines/reasons.py"),
    ("no {what} within ", "owner/attempt_events.py"),  # Read by the REPL.
    (
        " cannot be stored",
        "owner/attempt_events.py",
        "replay/calls/packing.py",
        "interface/explanations.py",
    ),
    ("def task(", "replay/effects/tasks.py"),
    # A conversion's error, which workflow code can read and a history can store.
    ("; declare `", "convert/exact.py", "convert/tagged_decode.py", "convert/messages.py"),
    ("has no member with the value", "convert/tagged_decode.py", "convert/messages.py"),
    (" is no `", "convert/tagged_decode.py", "convert/messages.py"),
    # Sent to workers and clients.
    ("an unknown field", "registry/screening.py"),
    ("the result of", "registry/loader.py", "registry/screening.py"),
]
"""The parts of other such texts, each with the modules that write and read it."""


def test_no_text_that_code_reads_has_changed():
    """To reword one for people, translate it in `raftoral.replay.display.rewording`."""
    assert [(now, pinned) for now, pinned in (*STORED, *SENT) if now != pinned] == []
    for phrase, *modules in PHRASES:
        for module in modules:
            assert phrase in (ROOT / module).read_text(), (phrase, module)


def test_a_step_that_keeps_being_interrupted_has_its_code(monkeypatch):
    """Its reason is built from the step, so it has no constant."""
    wait = SimpleNamespace(**vars(WAIT), failure=["Interrupted", "killed"], not_before=2)
    monkeypatch.setattr(interruptions, "ComputeWait", SimpleNamespace)
    monkeypatch.setattr(interruptions, "interruptions_of", lambda _: 99)
    replay = SimpleNamespace(waits={"a": wait}, interrupted=["a"], started=SimpleNamespace(at=1))
    reason = interruptions.park_reason(SimpleNamespace(resumed_at=0), replay)
    assert park_codes.park_code(reason, is_refused=False) == "interrupted_step"


@pytest.mark.parametrize(("code", "owner", "reason"), PARKS)
def test_a_stored_reason_has_a_public_code(code, owner, reason):
    """An earlier release has stored no code with it."""
    assert park_codes.park_code(reason, is_refused=not owner) == code


def test_the_manual_lists_every_code():
    """So does this file."""
    page = (Path(__file__).parents[2] / "docs/reference/runs.md").read_text()
    table = page.partition("## Why a run is parked")[2].partition("\n#")[0]
    listed = {*re.findall(r"`(\w+)`", " ".join(re.findall(r"(?m)^\| (.*?) \|", table)))}
    listed.remove("restored_start")  # That run is paused; see tests/api/test_start_times.py.
    assert listed == {code for code, _, _ in PARKS} >= park_codes._PUBLIC_WITH_OWNER

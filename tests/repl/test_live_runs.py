"""Runs of a real node that have not simply ended: their forks start from the present, and each becomes a test."""

import runpy
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftoral import BlockingNode, RaftoralError, UsageError
from raftoral.lang.compile import Source, compile_source
from raftoral.registry.apps import load_app
from raftoral.runtime.history.rhx import write_rhx
from raftoral.runtime.visibility import mailboxes
from raftoral.testing import World, run_trial
from raftoral_repl.app import run_script
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.repl.workbench import edit, opened, typed
from tests.runtime.virtual_node import compiled
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("live_runs")]

ANN = {"name": "ann"}


@pytest.fixture
def node(_folder):
    """A node with the club's workflows in both languages."""
    for name in ("club.py", "club.rwf"):
        shutil.copy(Path(__file__).with_name(name), ".")
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 1}
    with BlockingNode(load_app("club.py"), data=":memory:", dev=True, **options) as node:
        node.deploy(Path("club.rwf").read_text())
        yield node
    sys.modules.pop("club", None)


@pytest.fixture
def session(node):
    """A session on that node."""
    with closing(Cluster(node.node.url)) as cluster:
        yield Session(Sources(cluster, "club.py"))


def start(node, name, *arguments, kind="py"):
    """Start the run `r`, and wait until it has ended, is blocked, or has a timer for a signal."""

    def rests():
        run = node.show("r")
        return run.ended or run.blocked or any(s.kind == "signal" and s.due for s in run.standing)

    node.start_run(name if kind == "py" else f"r_{name}", [*arguments], id="r")
    until(rests)


def send(node, kind, name):
    """Send a signal that says yes."""
    node.signal("r", name, True if kind == "py" else {"stays": True})


def renew(node, kind):
    """Let the dues reach the wait of their second generation."""
    send(node, kind, "renew")
    until(lambda: (run := node.show("r")).generation and any(s.due for s in run.standing))


def passes(kind):
    """Return whether the recorded test passes on the code as it is now."""
    if kind == "rwf":
        file = compile_source(Source("club.rwf", Path("club.rwf").read_text()))
        return run_trial(file.tests[0], file).passed
    shutil.rmtree("__pycache__", ignore_errors=True)
    sys.modules.pop("club", None)
    try:
        runpy.run_path("test_it.py")["test_it"]()
    except AssertionError, RaftoralError, ZeroDivisionError:
        return False
    return True


def record(session, kind, generation=None):
    """Record the run `r`, and return the output. A Python test needs no formatting."""
    session.open("r", None, generation)
    output = typed(session, f'record-test "it" {"test_it.py" if kind == "py" else "club.rwf"}')
    if kind == "py":
        command = [sys.executable, "-m", "ruff", "format", "--isolated", "--diff", "test_it.py"]
        assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == ""
    return output


def fails_after(kind, old, new):
    """Return whether the test passes, and fails after a change to the code."""
    file, passed = Path(f"club.{kind}"), passes(kind)
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new, 1))
    has_failed = not passes(kind)
    file.write_text(text)
    return passed and has_failed


BOTH = pytest.mark.parametrize("kind", ["py", "rwf"])


@pytest.mark.in_ci(1)
@BOTH
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_the_test_of_a_parked_run_fails_until_the_fix(node, session, kind, is_cancelled):
    """The corrected code calls an activity that the history has not reached."""
    start(node, "rating", 0, kind=kind)
    if is_cancelled:
        node.cancel("r")
        until(lambda: node.show("r").ended)
    assert "this test fails until the bug is fixed" in record(session, kind)
    assert not passes(kind)
    edit(f"club.{kind}", "// len(found)", "// max(1, len(found))")
    assert fails_after(kind, "count)\n", "count + 1)\n")


@BOTH
def test_an_earlier_generation_becomes_a_test(node, session, kind):
    """It asserts the calls and the next input."""
    start(node, "dues", ANN, 0, kind=kind)
    renew(node, kind)
    output = record(session, kind, generation=0)
    assert kind == "rwf" or 'Call("club.charge", Member(name="ann", tier=Tier.BASIC), 0)' in output
    assert fails_after(kind, "month + 1", "month")
    assert fails_after(kind, "please pay", "thank you")


@BOTH
def test_a_waiting_generation_becomes_a_test(node, session, kind):
    """It waits as long as the run has, and stops before the timeout."""
    start(node, "dues", ANN, 0, kind=kind)
    renew(node, kind)
    node.advance_clock("2d")
    record(session, kind)
    assert fails_after(kind, "30d", "1d")


@BOTH
def test_a_signal_during_a_long_pause_becomes_a_test(node, session, kind):
    """The test sends it before the timeout."""
    start(node, "invite", 3_600_000, kind=kind)
    node.pause("r")
    send(node, kind, "comes")
    node.advance_clock("2h")
    node.resume("r")
    until(lambda: node.show("r").ended)
    record(session, kind)
    change = ("{millis}ms", "{millis // 2}ms") if kind == "py" else ("millis * 1ms", "1m")
    assert fails_after(kind, *change)


@pytest.mark.in_ci(1)
@BOTH
def test_an_outage_until_the_deadline_becomes_a_test(node, session, kind):
    """The fallback calls the same activity, so the mock must fail exactly as often as the test attempts it."""
    start(node, "booking", "east", kind=kind)
    assert node.show("r").result == "booked"
    assert "DeadlineExceeded" not in record(session, kind)
    assert fails_after(kind, "1500ms", "100ms")


def test_a_fork_starts_now(node, session):
    """An earlier position and an export keep their clock."""
    start(node, "invite", 3 * 86_400_000)
    node.advance_clock("2d")
    assert "`advance` (23h59m" in typed(session, "open r")
    assert "withdrawn" in typed(session, "export r.rhx", "advance 36h")
    with pytest.raises(UsageError, match="already ended"):
        typed(session, "signal comes(True)")
    assert "withdrawn" not in typed(session, "open r", "goto 1", "advance 36h")
    assert "withdrawn" not in typed(session, "open r.rhx", "advance 36h")
    session.open("r")
    (result,) = run_script(session, ["advance 36h"])
    assert "withdrawn" in "".join(result.output)


@pytest.mark.release
def test_a_fork_reads_what_has_arrived_since_the_run_was_opened(node, session):
    """That is an update, an invalid signal and a valid one. The recorded test sends those that were received."""
    start(node, "lesson")
    session.open("r")
    with pytest.raises(TimeoutError):
        node.update("r", "double", 4, timeout=0.05)
    node.signal("r", "pupils", 3)
    assert "unread: double 4\nunread: pupils 3" in typed(session, "mailbox")
    assert "its `mailbox` has: update double, signal pupils" in typed(session, "open r")
    assert "step `court` is held" in typed(session, "goto start", "goto cause")
    assert "RunEnded completed 3" in typed(session, 'resolve court returns "c-1"')
    assert "tested.responses[0] == 8" in typed(session, 'record-test "it"')
    session.open("r")
    node.resolve("r", "court", "done", result="c-1")
    assert until(lambda: node.show("r").result) == 3
    with pytest.raises(UsageError, match="already ended"):
        typed(session, "advance 1h")


def test_corrected_code_continues_now_and_with_the_mailbox(node, session):
    """A reload repeats the history first."""
    start(node, "share", 0)
    node.advance_clock("5d")
    node.signal("r", "fee", 4)
    session.open("r")
    edit("club.py", "100 // count", "100")
    output = typed(session, "reload")
    assert "cannot know what the node would do: the run is parked there" in output
    assert "+5d" in typed(session, "history /SignalReceived")


def test_the_repl_says_what_it_cannot_know(node, session, monkeypatch):
    """It does so before the outcome: for a mailbox that it cannot read, and for a queue."""
    start(node, "lesson")
    node.signal("r", "pupils", 3)
    monkeypatch.setattr(mailboxes, "PAYLOAD_BYTES_MAX", 0)
    output = typed(session, "open r", 'resolve court returns "c-1"')
    assert output.startswith("cannot know what the node would do: the fork lacks the present time")
    assert "it has unread messages: signal pupils" in output
    node.set_queue("courts", concurrency=1)
    node.start_run("invite", [10**8], id="first", queue="courts")
    node.start_run("invite", [10**8], id="second", queue="courts")
    until(lambda: node.show("second").queue)
    assert "the queue courts may be full" in typed(session, "open second", "advance 1h")


@BOTH
def test_a_fork_continues_as_new_for_the_next_command(node, session, kind):
    """It may come from a live run, an earlier generation or an export."""
    yes, no = ("True", "False") if kind == "py" else ("stays: true", "stays: false")
    start(node, "dues", ANN, 1, kind=kind)
    assert "the end: ContinuedAsNew" in typed(
        session, "open r", "export r.rhx", f"signal renew({yes})"
    )
    assert "generation 1" in typed(session, 'mock club.charge returns "paid"')
    assert "RunEnded completed" in typed(session, f"signal renew({no})")
    typed(session, "open r.rhx", f"signal renew({yes})", f"signal renew({no})")
    assert "RunEnded completed" in typed(session, 'answer result = "paid"')
    session.open("r")
    lines = [f"signal renew({yes})", "continue", "expect-stop end", "expect month == 1"]
    assert [each.wrong for each in run_script(session, lines) if each.code] == []
    renew(node, kind)
    session.open("r", None, 0)
    assert "waits for signal renew" in typed(session, 'answer result = "paid"')


def test_goto_cause_goes_to_a_cancellation(node, session):
    """The run still opens at its start, and says how it has ended."""
    node.start_run("invite", [10**8], id="r", cancel_after="1h")
    until(lambda: node.show("r").events > 1)
    node.advance_clock("2h")
    until(lambda: node.show("r").ended)
    assert "it was cancelled: it has not ended within its time limit" in typed(session, "open r")
    assert "CancelRequested" in typed(session, "goto cause")


@pytest.mark.parametrize(
    ("seed", "times", "expected"),
    [(1, {"cancel_after": "6400ms"}, "expect failure Cancelled"), (2, {}, "expect held ==")],
    ids=["time-limit", "day"],
)
@pytest.mark.in_ci("time-limit")
def test_an_outage_that_time_has_ended_becomes_a_test(seed, times, expected):
    """The history has another jitter than the test, and lacks most attempts of a day."""
    text = (
        "activity a.book() -> int timeout 1h idempotent\n"
        "workflow w version 1 () -> int {\n  compute n = a.book()\n  return n\n}\n"
    )
    world = World(definitions=compiled(text), mocks={"a.book": ConnectionRefusedError}, seed=seed)
    with closing(world):
        world.start("w", [], **times)
        world.run()
        Path("w.rhx").write_bytes(write_rhx(world.exported()))
    assert expected in typed(opened("w.rhx"), 'record-test "it"')


def test_a_step_in_flight_stays_so_in_its_test():
    """Its activity has returned once before."""
    Path("w.rwf").write_text(
        "activity a.step(n: int) -> int timeout 1h idempotent\n"
        "workflow w version 1 () -> int {\n"
        "  compute one = a.step(1)\n  compute two = a.step(2)\n  return one + two\n}\n"
    )
    text = typed(opened("w.rwf"), "new w()", "answer result = 5", 'record-test "it"')
    assert 'mock a.step returns 5 times 1\n  at 0s expect waiting == ["two"]' in text


def test_the_advice_for_a_compensated_step_omits_best_effort():
    """A step cannot have both."""
    Path("w.rwf").write_text(
        "activity a.book() -> int timeout 1h\nactivity a.free() timeout 1h idempotent\n"
        "workflow w version 1 () {\n  saga { compute a.book() compensate a.free() }\n}\n"
    )
    output = typed(opened("w.rwf"), "new w()", "answer fails Broken")
    assert "declare it in `raises` for the workflow to see it. " in output


def test_replay_uses_the_application_of_the_project(raftoral):
    """As the other commands do."""
    Path("pyproject.toml").write_text('[tool.raftoral]\napp = "shop.py"\n')
    assert "paid.rhx: order version 1" in raftoral("replay paid.rhx")


def test_a_fork_of_a_retried_run_has_its_mailbox(node, session):
    """A retry starts a generation without a new first event. It also leaves the first step in doubt."""
    start(node, "lesson")
    node.terminate("r")
    node.retry("r")
    node.signal("r", "pupils", 3)
    assert "its `mailbox` has: signal pupils" in typed(session, "open r")
    output = typed(session, 'answer result = "c-1"')
    assert "step `court` of run r has had attempts that left no event" in output
    assert "has continued" not in output

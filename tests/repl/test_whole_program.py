"""One session for both languages, in which every input can be changed."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from raftoral.errors import UsageError
from raftoral.replay import history as h
from raftoral.testing import blocks
from raftoral_repl import output
from raftoral_repl.commands import execute
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.repl.workbench import ROOT, edit, typed

SAMPLE = ROOT / "repl" / "sample" / "library"
LOAN = "workflows/loan.rwf"
LATE = (
    'new loan("ann", "978-3")',
    "answer result = Terms(loan_days: 14, daily_fine: 0.50EUR)",
    "advance",
    "answer result = none",
    "advance 6d",
    'signal returned("north")',
)
PAID = (*LATE, 'answer result = Receipt("r-1")', "answer result = none")
DESK_RWF = """
activity note(text: string) -> string timeout 30s idempotent
workflow desk version 1 (days: int, who: string = "ann") -> string {
  update ask(n: int, m: int) -> int
  var stage = "open"
  await ask as a answer a.n + a.m
  sleep days * 1d
  compute text = note("due")
  compute t = now()
  stage = "closed"
  return "{who} {a.n} {text} {t}"
}
workflow many version 1 (n: int) { for i in range(n) { compute note("{i}") } }
workflow talker version 1 () -> int takes { signal card(n: int) }
workflow boss version 1 () -> int {
  signal hello(n: int)
  start id = talker()
  send talker(id).card(4)
  await hello as h
  await talker(id) as n
  return n + h.n
}
"""
DESK_PY = """
from dataclasses import dataclass
from raftoral import *

@dataclass
class Ask:
    n: int
    note: int = 0

@activity("note")
def note(text: str) -> str: ...

def half(ask: Ask):
    if ask.n % 2:
        raise WorkflowFailed("Odd")
    return ask.n // 2

@durable("draw")
def draw(first: Ask, days: int = 3):
    t = yield from Now("t")
    r = yield from Random(10, "r")
    u = yield from Uuid("u")
    me = yield from ThisRun("me")
    asked = yield from Update("ask", Ask, half)
    return [first.n, days, t.isoformat(), r, u, me.id, asked.n, asked.note]

@durable("talker")
def talker():
    me = yield from ThisRun("me")
    card = yield from ReceiveSignal("card", dict[str, int])
    yield from RunRef(me.parent).signal("hello", card)
    return 3
"""
DESK = ("new desk(3)", "update ask(1, 2)", 'answer result = "x"')
DRAW = ("new draw(Ask(1))", "update ask(n=4, note=7)")

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _project(_folder):
    shutil.copytree(SAMPLE, ".", dirs_exist_ok=True)
    Path("desk.rwf").write_text(DESK_RWF)
    Path("desks.py").write_text(DESK_PY)
    yield
    for name in ("fines", "desks"):
        sys.modules.pop(name, None)


def opened(file, *lines, app="fines.py"):
    """Return a session in the library's project, after some commands."""
    session = Session(Sources(Cluster(""), app, workflows=("workflows",)))
    session.open(file)
    typed(session, *lines)
    return session


def result_of(session):
    """Return the result of the top-level run."""
    last = session.run.root.trace.events[-1]
    assert isinstance(last, h.RunEnded), last
    return last.value


def test_the_sample(raftoral, rewrite):
    """Its test passes, and so does its script."""
    expected = (SAMPLE / "session.txt").read_text()
    commands = re.findall(r"^[\w/]+(?::\d+)?> (.*\n)", expected, re.MULTILINE)
    shown = raftoral("repl", "".join(commands))
    if rewrite:
        (SAMPLE / "session.txt").write_text(expected := shown)
    assert shown == expected
    assert shown.count("error:") == 1
    assert "ok      two days of grace" in raftoral(f"test {LOAN}")
    assert "days_late == 0\nok" in raftoral(f"debug {LOAN} --script in_time.rdb")


# ------------------------------------------------------------------ children
def test_a_script_runs_such_a_child_too(raftoral):
    """The answer goes to the child's first step, and not to the call."""
    script = "\n".join([*LATE, "answer result = 2026-02-01T00:00:00Z"])
    assert "the result of card.charge" in raftoral(f"debug {LOAN} --script -", script, 3)


@pytest.mark.parametrize(
    ("file", "old", "new", "shown"),
    [
        ("fines.py", "We have", "We've", "We've charged"),
        ("workflows/notice.rwf", "(member, text)", '(member, "!")', 'mail.send("ann", "!")'),
    ],
)
def test_a_save_of_a_child_reloads_the_run(file, old, new, shown):
    """In a draft and in a recorded run, and a breakpoint moves with its line."""
    opened(LOAN, *PAID[:-1], "export live.rhx")
    sessions = [opened(LOAN, *PAID[:-1]), opened("live.rhx", "reload")]
    line = next(n for n, each in enumerate(Path(file).read_text().split("\n"), 1) if old in each)
    typed(sessions[0], f"break {file}:{line}")
    edit(file, old, new)
    Path(file).write_text(f"\n{Path(file).read_text()}")
    for session in sessions:
        assert session.has_changed
        said = typed(session, "reload")
        assert f"{file} reloaded" in said
        assert shown in said
        assert not session.has_changed
    assert sessions[0].breakpoints[1].what == f"{file}:{line + 1}"


def test_a_child_can_be_mocked_and_its_steps_too():
    """Before it starts, and `real` takes the mock back."""
    session = opened(LOAN, LATE[0], "mock collect_fine returns 2026-02-01T00:00:00Z")
    typed(session, 'mock card.charge returns Receipt("r")', *LATE[1:])
    assert not session.run.root.children
    typed(session, "mock collect_fine real", "new", *LATE[1:])
    assert "your receipt is r." in typed(session, "continue")


def test_a_child_without_code_is_explained():
    """It is not named, or its file has errors."""
    with pytest.raises(UsageError, match="lacks the code of the child collect_fine"):
        opened(LOAN, *LATE, "mock collect_fine real", app=None)
    edit("workflows/notice.rwf", "return sent_at", "return")
    assert "notice.rwf does not compile" in typed(opened(LOAN, *LATE), PAID[-2])


def test_a_recorded_test_stands_in_for_the_messages_of_a_mocked_child():
    """In both directions."""
    test = typed(opened("desk.rwf", "new boss()", app="desks.py"), 'record-test "t"')
    for line in ("signal hello(n: 4)", "calls(talker.card(n: 4))", "result == 7", "test passes"):
        assert line in test


# ------------------------------------------------------------------ edits
@pytest.mark.parametrize(
    ("line", "place", "value"),
    [
        ("edit input(days=days + 1)", 1, 4),
        ("edit input(first=Ask(first.note + 5))", 0, 5),
        ("edit t result = t + timedelta(days=1)", 2, "2026-01-02T00:00:00+00:00"),
        ('edit t result = "2026-03-01T02:00:00+02:00"', 2, "2026-03-01T00:00:00+00:00"),
        ("edit r result = 9", 3, 9),
        (f'edit u result = "{"A" * 32}"', 4, "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa"),
        ('edit me result = (old.id + "-2", None)', 5, "run-2"),
        ("edit ask(n=n * 2)", 6, 8),
        ("edit ask result = Ask(4, old.note + 1)", 7, 8),
    ],
)
def test_an_edit_in_python_changes_one_value(line, place, value):
    """The others stay."""
    session = opened("desks.py", *DRAW)
    expected = [*result_of(session)]
    expected[place] = value
    typed(session, line)
    assert result_of(session) == expected


@pytest.mark.parametrize(
    ("line", "result"),
    [
        ('edit input(who: "{who}e")', "anne 1 x 2026-01-04"),
        ("edit input(days: 5)", "ann 1 x 2026-01-06"),
        ("edit input(days: 1)", "ann 1 x 2026-01-02"),
        ("edit ask(n: n + m)", "ann 3 x 2026-01-04"),
        ("edit ask result = {...old, n: 7}", "ann 7 x 2026-01-04"),
        ("edit ask result = {n: 8, m: 0}", "ann 8 x 2026-01-04"),
        ("edit t result = t + 2d", "ann 1 x 2026-01-06"),
        ("edit text result = old + old", "ann 1 xx 2026-01-04"),
        ('edit text result = "{text}-{stage}"', "ann 1 x-closed 2026-01-04"),
    ],
)
def test_an_edit_in_rwf(line, result):
    """After another sleep, the results come earlier or later, and `now()` follows them."""
    assert result_of(opened("desk.rwf", *DESK, line)).startswith(result)


def test_an_edited_time_survives_later_edits():
    """Also one that moves its step."""
    session = opened("desk.rwf", *DESK, "edit t result = t + 20d", "edit input(days: 5)")
    assert "2026-01-24" in result_of(session)


def test_an_edited_update_is_handled_again():
    """It may be rejected now."""
    session = opened("desks.py", *DRAW)
    assert "the update was rejected: Odd" in typed(session, "edit ask(n=3)")
    assert "the update returned 3" in typed(session, "edit ask(n=6)")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("edit t result = 5", "must be a time with a time zone"),
        ("edit r result = 10", "must be a whole number from 0 to 9"),
        ('edit u result = "abc"', "must be a UUID"),
        ('edit input(first={"n": 1, "nate": 2})', "did you mean note"),
    ],
)
def test_a_value_that_no_node_records_is_refused(line, message, raftoral):
    """A script fails there."""
    session = opened("desks.py", *DRAW)
    with pytest.raises(UsageError, match=message):
        typed(session, line)
    assert len(session.run.histories) == 1
    shown = raftoral("debug desks.py --script -", "\n".join([*DRAW, line]), 3)
    assert re.search(f"FAILED .*{message}", shown)


def test_only_the_input_of_the_top_level_run_comes_from_outside():
    """The error says where to go."""
    with pytest.raises(UsageError, match="comes from a parent"):
        opened(LOAN, *LATE, "step", 'edit input(member="bo")')


@pytest.mark.parametrize(
    ("file", "lines", "kept"),
    [
        ("desk.rwf", (*DESK, "edit input(days: 1)", "edit ask(m: 9)"), ["days: 1", "m: 9"]),
        ("desks.py", (*DRAW, "edit input(days=1)", "edit ask(n=6)"), ['"days": 1', "n=6"]),
    ],
)
def test_a_recorded_test_keeps_an_edit_or_says_that_it_cannot(file, lines, kept):
    """It has its own clock."""
    session = opened(file, *lines)
    test = typed(session, 'record-test "t"')
    assert [each for each in [*kept, "test passes"] if each not in test] == []
    with pytest.raises(UsageError, match=r"cannot express the edit of `t`.*`script FILE`"):
        typed(session, "edit t result = old", 'record-test "t"')


# ------------------------------------------------------------------ expressions
def test_a_script_uses_the_selected_frame(raftoral):
    """So a saved one repeats its session."""
    lines = (*DESK, "edit text result = stage")
    opened("desk.rwf", *lines, "script saved.rdb")
    assert '"ann 1 closed' in raftoral("debug desk.rwf --script saved.rdb")


def test_a_value_for_a_child_uses_the_frame_at_the_prompt():
    """Never that of the child."""
    session = opened(LOAN, *LATE)
    with pytest.raises(UsageError, match="name 'amount' is not defined"):
        typed(session, "answer result = Receipt(str(amount))")
    with pytest.raises(UsageError, match="cannot find `isnb`"):
        typed(session, 'answer result = {"id": "{isnb}"}')
    assert "receipt is 978-3." in typed(session, "answer result = {id: isbn}")


def test_the_replaced_value_has_its_name_before_its_step():
    """There it is no variable yet."""
    session = opened(LOAN, *LATE, "goto start", "edit terms result = {...terms, loan_days: 28}")
    assert str(result_of(session)) == "0EUR"


def test_let_keeps_a_value_for_every_command():
    """Also in the other language, and in breakpoints and displays."""
    session = opened(LOAN, *LATE, "let first = terms", "let most = 3")
    assert typed(session, "first.loan_days + most") == "17"
    assert "1 hit" in typed(session, "break collect_fine if days_late > most")
    assert typed(session, "display most * 2", "let most = 7", "display") == "most * 2: 14"
    assert not session.breakpoints[1].hits(session.trace)
    assert typed(session, "step", 'first["loan_days"]') == "14"
    assert typed(session, "let paid = amount", "up", "paid + 1EUR") == "4.00EUR"
    with pytest.raises(UsageError, match="`fine` has a meaning here"):
        typed(session, "let fine = 1")


# ------------------------------------------------------------------ long commands
def test_advance_names_the_attempts_that_it_passes(raftoral):
    """Its advice works as printed, at the prompt and in a script."""
    lines = ("new desk(0)", "update ask(1, 2)", "advance 5m")
    session = opened("desk.rwf", *lines[:-1])
    assert re.search(r"passed \d attempts of `text`.*\n.*`fork fork1`", typed(session, lines[-1]))
    assert 'note("due") (line' in typed(session, "fork fork1")
    script = "\n".join([*lines, "fork fork1"])
    assert 'note("due") (line' in raftoral("debug desk.rwf --script -", script).split("fork1\n")[-1]
    assert "passed" not in typed(opened("desk.rwf", *lines[:-1]), "advance")


def test_a_script_has_a_change_whose_output_was_interrupted(monkeypatch):
    """And no change that was interrupted itself."""

    def interrupt(*_):
        raise KeyboardInterrupt

    session = opened("desk.rwf", *DESK[:2])
    for target in (
        "raftoral_repl.forks.builder.ForkBuilder.finish",
        f"{output.__name__}.describe_stop",
    ):
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(target, interrupt)
            list(execute(session, DESK[2]))
    assert session.command_log == [*DESK]
    assert result_of(session).startswith("ann 1 x")


def test_the_work_of_record_test_is_proportional(monkeypatch):
    """Each step has its own result and its own call, so the test has two lines for each."""
    counts, value = [], blocks.BlockValues.value

    def counted(*arguments):
        counts[-1] += 1
        return value(*arguments)

    monkeypatch.setattr(blocks.BlockValues, "value", counted)
    for size in (10, 40):
        session = opened(
            "desk.rwf", f"new many({size})", *[f'answer result = "{n}"' for n in range(size)]
        )
        counts.append(0)
        typed(session, 'record-test "t"')
    assert counts[1] <= 4 * counts[0]

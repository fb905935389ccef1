"""`answer`, `send`, `cancel` and `await workflow(id)`: in runs, in test blocks and in the tools."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from raftoral import (
    RaftoralError,
    ReceiveSignal,
    Registry,
    Update,
    UsageError,
    WorkflowFailed,
    durable,
)
from raftoral.errors import CorruptionError, Unanswered
from raftoral.lang import verify
from raftoral.lang.compile import Source, compile_source
from raftoral.lang.editor.completion import Document
from raftoral.lang.editor.signature_help import signatures
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.graph.flow import Step, flow_of
from raftoral.lang.lexer import pieces
from raftoral.machines import commands
from raftoral.registry.definition import rwf_definition
from raftoral.testing import World, crash_trial, run_trial
from tests.lang.corpus import formatted
from tests.lang.worlds import world

TEXT = Path(__file__).with_name("coordination.rwf").read_text()
DESK = "workflow desk version 1 (size: int) -> int takes { update book(who: string) -> int }\n"


@cache
def program(text=TEXT):
    """Compile a text that has no errors."""
    found = compile_source(Source("x.rwf", text))
    assert not found.has_errors, found.diagnostics
    return found


def around(body):
    """Return a program with these statements."""
    return f"{DESK}workflow w version 1 (id: string) {{\n  update u(n: int) -> int\n  {body}\n}}\n"


@pytest.mark.long
def test_the_blocks_of_the_sample_pass():
    """Its layout is canonical too."""
    assert formatted(TEXT) == TEXT
    verdicts = {each.title: run_trial(each, program()).wrong for each in program().tests}
    assert not {title: wrong for title, wrong in verdicts.items() if wrong}


@pytest.mark.release
def test_a_crash_after_any_event_changes_nothing():
    """Of the sender or of the target."""
    for trial in program().tests:
        reports = [*crash_trial(trial, program(), run_trial(trial, program()))]
        assert {*reports} == {""}, trial.title


@pytest.mark.parametrize(
    ("expected", "report"),
    [
        ("u(1) returns 2", "the response is 1"),
        ('u(1) fails "zero"', "the response is 1"),
        ("u(0) returns 0", "the sender gets the error Failed"),
        ('u(0) fails "other"', "the sender gets the error Failed"),
        ("u(2)", "add `mock desk.book returns ...`"),
    ],
)
def test_a_block_fails_on_another_response_or_a_missing_mock(expected, report):
    """The report says what happened instead."""
    body = """await u as x  if x.n == 2 { send desk(id).book("a") }
      if x.n == 0 { answer x fails "zero" } else { answer x with x.n }"""
    found = program(around(body) + f'test "t" for w {{ given (id: "d") at 1s update {expected} }}')
    ((_, message),) = run_trial(found.tests[0], found).wrong
    assert report in message


def test_the_new_words_and_errors_are_still_names():
    """The hash is that of release 1.2.0."""
    text = Path(__file__).with_name("coordination_names.rwf").read_text()
    (unit,) = program(text).units
    assert unit.meaning_hash[:16] == "aa6e40997f3c55d7"


@pytest.mark.parametrize("position", range(7))
@pytest.mark.parametrize("damage", [7, [9, []]])
def test_a_damaged_request_is_refused(position, damage):
    """Each of its parts is validated."""
    unit = verify.decode(program(around('send desk(id).book("a") with start (1)')).units[0].ir)
    unit.body[0][3][position] = damage
    with pytest.raises(CorruptionError):
        verify.decode(unit.encode())


def test_a_failure_leaves_its_update_unanswered():
    """The run has received it, so a retry is refused."""
    text = """activity a.c(x: int) -> int raises Bad timeout 1m
    workflow w version 1 () { update u(n: int) -> int
      try { await u as x  compute y = a.c(x.n)  answer x with y } catch as e { fail e } }"""
    made = world(text, mocks={"a.c": WorkflowFailed("Bad", details={"x": 1})})
    sent = made.update("run", "u", {"n": 1})
    made.run()
    with pytest.raises(Unanswered):
        made.answer("run", sent)
    with pytest.raises(UsageError, match="step `u#0` may have had an effect"):
        made.propose(commands.RetryRun("run", 0, thorough=True))


@dataclass(frozen=True)
class Seat:
    """A record that both languages declare."""

    number: int


@durable
def desk(size: int):
    """Take a single value, a record and a signal without a payload."""
    who = yield from Update("book", str, lambda _: Seat(size))
    back = yield from ReceiveSignal("leave", Seat)
    yield from ReceiveSignal("close", None)
    return (who, str(back.number))


@pytest.mark.parametrize(
    ("declared", "argument", "result"),
    [
        ("string -> Seat", '"ann"', ["ann", "4"]),
        ("int -> Seat", "1", "would park run.*book"),
        ("string -> Other", '"ann"', "result.row is missing"),
    ],
)
def test_a_contract_describes_a_python_workflow(declared, argument, result):
    """One that is wrong parks the run, whether in the message or in the response that a compensation needs."""
    text = f"""record Seat {{ number: int }}  record Other {{ number: int  row: int }}
    workflow desk version 1 (size: int) -> list<string> takes {{
      update book: {declared}  signal leave: Seat  signal close() }}
    workflow w version 1 () -> list<string> {{
      try {{ saga {{
        send seat = desk("d").book({argument}) with start (4) compensate send desk("d").leave(seat.number)
        undo
      }} }} catch as e {{ return [e.name] }}
      send desk("d").close()  await desk("d") as last  return last }}"""
    made = World(
        Registry(workflows=[desk]), definitions=[rwf_definition(program(text).units[0])], real=True
    )
    made.start("w", {})

    def play():
        made.run()
        return made.result()

    if isinstance(result, str):
        with pytest.raises(RaftoralError, match=result):
            play()
    else:
        assert play() == result


def test_an_imported_workflow_is_checked_only_if_it_gets_a_message():
    """Its body is otherwise not part of the program."""
    library = Source("lib.rwf", "workflow far version 1 () { signal go(n: Missing) }")

    def codes(step):
        text = f'import "lib.rwf" as lib  workflow w version 1 () {{ {step} }}'
        return [
            each.code
            for each in compile_source(Source("x.rwf", text), lambda _: library).diagnostics
        ]

    assert (codes("call lib.far()"), codes('send lib.far("f").go(1)')) == ([], ["RWF0132"])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ('desk(id).book("a")', 'send desk(id).book("a")'),
        ('let n = send desk(id).book("a")', 'send n = desk(id).book("a")'),
        ("let n = await desk(id)", "await desk(id) as n"),
        ("await u as x\n  sleep 1s\n  answer x 5", "await u as x\n  sleep 1s\n  answer x with 5"),
    ],
)
def test_a_near_miss_gets_its_correction(written, meant):
    """There is no second error."""
    found = compile_source(Source("x.rwf", around(written))).diagnostics
    (error,) = (each for each in found if each.severity == "error")
    assert apply_fixes(around(written), error.fixes[:1])[0] == around(meant)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "at",
    [
        "counter version",
        "add(n: int)",
        "n: int) -> int\n  signal stop",
        "first: int",
        "more {",
        'sum = counter("c',
    ],
)
def test_a_rename_reaches_senders_answers_and_mocks(at):
    """The program still compiles."""
    index, text = Document("x.rwf", TEXT, lambda _: None).index, TEXT
    edits = index.rename_edits(index.at(TEXT.index(at)), "renamed")
    for (start, end), new in reversed(edits.items()):
        text = text[:start] + new + text[end:]
    assert len(edits) > 1
    assert not Document("x.rwf", text, lambda _: None).read.diagnostics.has_errors


def test_an_editor_knows_the_messages_of_a_target():
    """It completes them, and shows their parameters."""
    known = Document("x.rwf", around(""), lambda _: None)

    def offered(line):
        document = Document("x.rwf", around(line), lambda _: None)
        return [each.text for each in document.completions(len(around(line)) - 3, known)]

    def parameters(line):
        return [each.parameters for each in signatures(around(line), len(around(line)) - 3, known)]

    assert {"send", "cancel", "answer"} <= {*offered("x")}
    assert "desk" in offered("send n = d")
    assert offered("send desk(id).") == ["book"]
    assert parameters("send desk(") == []
    assert parameters("send desk(id).book(") == [("who: string",)]
    assert parameters('send desk(id).book("a") with start (') == [("size: int",)]


def test_an_editor_completes_an_answer_and_names_its_events():
    """An unfinished `answer` lacks the words that make it a statement."""
    text = around("await u as item\n  if true { answer item with 1 } else { fail id }")
    document = Document("x.rwf", text, lambda _: None)

    def offered(at):
        return [each.text for each in document.completions(text.index(at))]

    assert "item" in offered("item with")
    assert offered("with 1") == ["fails", "with"]
    assert "`UpdateAccepted`" in document.hover(text.index("item"))[0]


def test_send_is_highlighted_only_as_a_statement():
    """Elsewhere it is a name."""
    text = "send = send + 1  send desk(id).send()  compute send(1)"
    kinds = [kind for _, word, kind, _ in pieces(text) if word == "send"]
    assert kinds == ["variable", "variable", "keyword", "property", "function"]


def test_a_diagram_shows_each_step():
    """A message has its target and its compensation."""
    body = 'send n = desk(id).book("a") timeout 1s compensate cancel id  await desk(id)  answer x with n'
    document = Document("x.rwf", around(body), lambda _: None)
    assert flow_of(document.read.file.items[-1], document.source) == (
        Step("send", 'n = book("a")', ("to desk(id)", "timeout 1s"), "cancel id"),
        Step("await", "desk(id)"),
        Step("answer", "x with n"),
    )

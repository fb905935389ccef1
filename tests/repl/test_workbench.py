"""A draft is tried, edited, kept as a test and deployed, with no node until the last step."""

import re
import runpy
import shutil
import sys
from pathlib import Path

import pytest

from raftoral import Client
from raftoral.convert import to_json
from raftoral.errors import RaftoralError, UsageError
from raftoral.lang.inspecting import Typed
from raftoral.replay import history as h
from raftoral.replay.waits import SignalWait, UpdateWait
from raftoral_repl.app import Pipe, interact
from raftoral_repl.hints import pending_steps
from raftoral_repl.opening import Cluster, Sources, run_tests
from raftoral_repl.session import Session
from raftoral_repl.suggest import suggest
from tests.harness.bench.processes import Cluster as Nodes
from tests.repl.workbench import PATTERNS, ROOT, edit, opened, typed

SAMPLE = ROOT / "repl" / "sample"
OTHER_INPUT = {"25_versions.py": {"steps": []}}
ORDER = 'new order(id: "o-1", total: 900EUR)'
APPROVE = 'signal approved(by: "ann")'


@pytest.fixture(autouse=True)
def _sample(_folder):
    before = {*sys.modules}
    for name in ("order.rwf", "order.py"):
        shutil.copy(SAMPLE / name, name)
    yield
    for name in {*sys.modules} - before:
        if str(getattr(sys.modules[name], "__file__", "")).startswith(str(Path.cwd())):
            del sys.modules[name]


def literal(code, value, wait):
    """Return a step's value as a `.rwf` expression."""
    return "".join(code.inspector.literal(Typed(value, code.result_type(wait))))


@pytest.mark.long
@pytest.mark.parametrize("file", ["order.rwf", "order.py"])
def test_the_sample(file, capsys, rewrite):
    """The session in the documents, with a save before its `reload`."""

    def lines():
        for line in (SAMPLE / f"{file}.rdb").read_text().splitlines():
            if line == "reload":
                edit(file, "1.3", "1.03")
            yield line

    session = opened(file)
    interact(session, Pipe(session, lines()))
    shown, expected = capsys.readouterr().out, SAMPLE / f"{file}.txt"
    if rewrite:
        expected.write_text(shown)
    assert shown == expected.read_text()
    assert "error" not in shown
    if file == "order.py":
        runpy.run_path("test_order.py")["test_a_large_order_is_approved"]()
    else:
        assert [each.passed for each in run_tests(file)] == [True]
        assert shown in (ROOT / "docs" / "test" / "repl.md").read_text()


@pytest.mark.in_ci(12)
@pytest.mark.long
@pytest.mark.parametrize("file", sorted(PATTERNS.glob("*.*")), ids=lambda path: path.name)
def test_each_pattern_is_driven_from_new_to_its_end(file):
    """Answers are those that the tests of the `.rwf` twin give."""
    twin = shutil.copy(file.with_suffix(".rwf"), ".")
    tests, is_rwf = run_tests(twin), file.suffix == ".rwf"
    session = opened(shutil.copy(file, "."))
    given = tests[0].settled[0][1]
    Path("input.json").write_bytes(to_json(OTHER_INPUT.get(file.name, given.input)))
    typed(session, f"new {given.name} @input.json")
    results, mail = {}, {}
    for test in reversed(tests):
        names = {}
        for _, event in test.settled:
            key = re.sub(r"[#\[].*", "", getattr(event, "path", "").rpartition("/")[2])
            if isinstance(event, h.ChildRequested):
                names[event.path] = event.name
            elif isinstance(event, h.ActivityEnded) and event.ok:
                results[h.unpack(event.call)[0]] = event.value
            elif isinstance(event, h.ChildEnded | h.CallbackEnded) and event.ok:
                results[names.get(event.path, key)] = event.value
            elif isinstance(event, h.MailReceived):
                mail[key] = event.value
    sent = set()
    for _ in range(60):
        steps = [*pending_steps(session.run.root)]
        if session.run.root.newest.has_ended:
            break
        step = next((each for each in steps if each.needs_result), None)
        boxes = (s for s in steps if isinstance(s.wait, SignalWait | UpdateWait))
        if step is not None:
            code, value = step.history.trace.code, results.get(step.name or step.wait.path)
            text = literal(code, value, step.wait) if is_rwf else repr(value)
            text = text.replace("datetime.", "__import__('datetime').")
            is_known = (step.name or step.wait.path) in results or code.result_text(
                step.wait
            ) == "none"
            typed(
                session,
                f"answer result = {text}" if is_known or not is_rwf else 'answer fails "no"',
            )
        elif step := next((s for s in boxes if s.name in mail.keys() - sent), None):
            sent.add(step.name)
            code, value = step.history.trace.code, mail[step.name]
            noun = "signal" if isinstance(step.wait, SignalWait) else "update"
            text = literal(code, value, step.wait) if is_rwf else f"({value})"
            text = text.replace("datetime.", "__import__('datetime').")
            typed(session, f"{noun} {step.name}{text}")
        else:
            try:
                typed(session, "advance")
            except UsageError:
                typed(session, "cancel")
    else:
        typed(session, "cancel")
    assert "this test passes" in typed(
        session, f'record-test "driven" {twin if is_rwf else "test_it.py"}'
    )
    if is_rwf:
        assert run_tests(twin)[-1].passed
    else:
        runpy.run_path("test_it.py")["test_driven"]()


@pytest.mark.parametrize("file", ["order.rwf", "order.py"])
def test_a_mistake_changes_nothing_and_the_next_save_is_taken(file):
    """The session and its answers are never lost."""
    new = ORDER if file == "order.rwf" else 'new order("o-1", 900)'
    session = opened(file, new, APPROVE.replace(": ", "="), 'answer result = "p-1"')
    events = session.trace.history
    edit(file, "1.3", "1.3 +")
    assert session.has_changed
    assert "the run is unchanged" in typed(session, "reload")
    assert not session.has_changed
    assert session.trace.history == events
    assert "1170" in typed(session, "p with_fee(total)")
    edit(file, "1.3 +", "1.3")
    assert "events replay" in typed(session, "reload")


def test_a_file_with_mistakes_or_without_a_workflow_opens(raftoral):
    """Expressions need no run."""
    Path("new.rwf").write_text("fn twice(n: int) -> int { return n * two }")
    assert "cannot find `two`" in raftoral("repl new.rwf", "", 1)
    session = Session(Sources(Cluster("")))
    with pytest.raises(UsageError):
        session.open("new.rwf")
    edit("new.rwf", "two", "2")
    assert "no workflow yet" in typed(session, "reload")
    assert typed(session, "twice(21)") == "42"
    Path("new.py").write_text("def twice(n): return 2 * n")
    assert typed(opened("new.py"), "twice(21)") == "42"


def test_a_reload_keeps_later_answers_and_moves_breakpoints():
    """A new step is asked for, and the old answers are used behind it."""
    session = opened("order.rwf", ORDER, APPROVE, 'answer result = "p-1"', 'answer result = "L-7"')
    typed(session, "break 17")
    edit(
        "order.rwf",
        "  compute paid",
        '  compute _ = post.label("first")\n  compute paid'.replace("_", "early"),
    )
    shown = typed(session, "reload")
    assert "the new code diverges at event 3" in shown
    assert "the old run is fork1" in shown
    assert session.breakpoints[1].what == "18"
    assert 'completed "p-1, L-7"' in typed(session, 'answer result = "x"')
    assert "order.rwf:18" in typed(session, "rc")


def test_a_reload_asks_again_when_a_timeout_or_a_type_has_changed():
    """An answer holds only for the same question."""
    session = opened("order.rwf", ORDER, "advance 3h", APPROVE, 'answer result = "p-1"')
    edit("order.rwf", "money<EUR>) -> string timeout", "money<EUR>) -> int timeout")
    assert "`answer result = 1`" in typed(session, "reload")
    edit("order.rwf", "timeout 2d", "timeout 1h")
    assert "the end after 1h: RunEnded failed" in typed(session, "reload")


def test_an_activity_can_be_named_with_the_alias_of_its_import():
    """Whether its step is pending or not."""
    Path("lib.rwf").write_text(
        "".join(f"activity shop.{name}() -> int timeout 1s idempotent\n" for name in "abc")
    )
    steps = "".join(f"compute {name} = lib.shop.{name}()\n" for name in "abc")
    Path("main.rwf").write_text(
        f'import "lib.rwf" as lib\nworkflow w version 1 () -> int {{\n{steps}return a + b + c\n}}\n'
    )
    session = opened("main.rwf", "new w()", "break lib.shop.c", "delete")
    typed(session, "mock lib.shop.c returns 100", "mock lib.shop.a returns 1")
    assert "completed 111" in typed(session, "answer lib.shop.b result = 10", "continue")


def test_an_import_is_watched_and_its_functions_are_frames():
    """An error is placed in the function."""
    Path("fees.rwf").write_text(
        "fn share(n: int) -> int {\n  let part = 100 // n\n  return part\n}\n"
    )
    Path("main.rwf").write_text(
        'import "fees.rwf" as fees\nworkflow w version 1 (n: int) -> int { return fees.share(n) }\n'
    )
    session = opened("main.rwf", "new w(0)")
    assert "fees.rwf:2 in share()" in typed(session, "goto cause")
    assert typed(session, "n + 1") == "1"
    edit("fees.rwf", "// n", "// (n + 1)")
    assert session.has_changed
    assert "completed 100" in typed(session, "reload", "continue")


NESTED = """
workflow review version 1 (boxes: int) -> int raises DivisionByZero {
  signal done(n: int)
  await done as got
  return got.n // boxes
}
workflow middle version 1 (boxes: int) -> int {
  call inner = review(boxes)
  return inner
}
workflow top version 1 (boxes: int) -> int {
  call outer = middle(boxes)
  return outer + 1
}
"""


@pytest.mark.long
def test_children_are_frames_in_local_runs_exports_and_tests():
    """Each way to a history has the whole tree."""
    Path("n.rwf").write_text(NESTED)
    session = opened("n.rwf", "new top(0)", "signal done(n: 6)", "export n.rhx")
    assert "at 1ms signal review.done(n: 6)" in typed(session, 'record-test "none" n.rwf')
    for each in (session, opened("n.rhx"), opened("n.rwf")):
        assert "n.rwf:5 in review (child outer/inner)" in typed(each, "goto cause")
        assert "called at n.rwf:12" in typed(each, "where")
        assert "n.rwf:8" in typed(each, "up")
        assert len(typed(each, "children").splitlines()) == 3
        assert "n.rwf:4" in typed(each, "break 4", "run")
        assert "n.rwf:8" in typed(each, "delete", "rs")
    typed(session, "new top(2)", "signal done(n: 6)", "goto start")
    assert "n.rwf:13" in typed(session, "next")
    assert "n.rwf:13" in typed(session, "open outer", "finish")
    shown = typed(session, "open inner", "edit done#0 result = (n: 8)")
    assert "created fork1" in shown
    assert "completed 5" in shown
    assert "completed 4" in typed(session, "fork top", "children").splitlines()[0]


def test_cancel_reaches_the_child_and_new_repeats_with_the_mocks():
    """Commands at the end of a local run make no fork."""
    session = opened("order.rwf", ORDER, 'mock card.charge returns "p-1"', APPROVE)
    assert "RunEnded cancelled" in typed(session, "cancel")
    assert typed(session, "children").count("cancelled") >= 2
    assert "post.label" in typed(session, "new", APPROVE)
    assert 'completed "p-1, L-9"' in typed(session, 'mock ship returns "L-9"')
    assert len(session.run.histories) == 1


def test_an_activity_is_real_only_on_request():
    """A reload or a move never calls one."""
    session = opened("order.py", 'new order("o-1", 10)', "mock card.charge real", "yes")
    assert "calling card.charge" in typed(session, 'signal approved(by="ann")')
    edit("order.py", "1.3", "1.5")
    shown = typed(session, "reload") + typed(session, "run")
    assert "calling" not in shown
    assert "card.charge('o-1', 15)" in shown


def test_a_run_that_restarts_goes_on():
    """Generations follow one another."""
    Path("r.rwf").write_text(
        "workflow r version 1 (n: int) -> int {\n  signal go()\n  await go\n"
        "  if n > 1 { return n }\n  restart with (n: n + 1)\n}\n"
    )
    session = opened("r.rwf", "new r(0)", "signal go()", "advance 1h")
    assert "generation 2" in typed(session, "signal go()")
    assert "completed 2" in typed(session, "signal go()")
    assert "this test passes" in typed(session, 'record-test "three" r.rwf')


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('new order(id: "o", total: 9USD)', "total: "), ('new order(id: "o")', "total"),
        ("new ordr()", "did you mean `order`"), ("new order @none.json", "cannot read"),
        ("signal approved(by: 3)", "by: "), ("signal aproved()", "approved"), ("deploy", "only in"),
        ("dep", "not a command"), ("mock card.chrge returns 1", "did you mean"), ("mock ship returns 1", "string"),
    ],
)  # fmt: skip
def test_what_does_not_fit_is_refused(line, words):
    """Inputs, payloads and mocks are checked against their declarations."""
    with pytest.raises(RaftoralError, match=words):
        opened("order.rwf", ORDER, line)


@pytest.mark.parametrize(
    ("begun", "first"),
    [("new or", "order(id: "), ('new order(id: "o", ', "total: "), ("signal ", "approved(by: ")],
)
def test_tab_fills_in_fields(begun, first):
    """Also those behind the first."""
    assert suggest(opened("order.rwf", ORDER), begun)[0].text == first


@pytest.mark.long
def test_record_test_names_another_version_as_the_cause():
    """It does not blame the clock."""
    session = opened("order.rwf", ORDER, "advance")
    edit("order.rwf", "order version 1", "order version 2")
    edit("order.rwf", 'fail "not approved"', 'return "late"')
    with pytest.raises(UsageError, match=r"order version 1, but order\.rwf has version 2"):
        typed(session, 'record-test "late" order.rwf')


@pytest.mark.release
@pytest.mark.processes
def test_deploy_asks_and_children_of_a_cluster_are_one_tree(tmp_path, raftoral):
    """A taken version is renumbered on request; `show`, an export and the debugger reach a child."""
    Path("n.rwf").write_text(NESTED)
    with (
        Nodes(tmp_path, size=1, arguments=("--groups", "1")) as nodes,
        Client(nodes.members[0].url) as client,
    ):
        node = f"--node {client.url}"
        shown = raftoral(f"repl n.rwf {node}", "deploy\nhelp\nyes")
        assert f"deploy n.rwf to {client.url}? type `yes`" in shown
        assert "top" not in [each.name for each in client.definitions()]
        assert "top version 1 deployed" in raftoral(f"repl n.rwf {node}", "deploy\nyes")
        client.start("top", 0, id="t")
        assert client.wait("t", 0.1).status == "running"
        while not client.list(name="review"):
            client.wait("t", 0.05)
        client.signal("t/0/outer/0/inner", "done", {"n": 1})
        assert client.wait("t", 30).status == "failed"
        assert re.search(r"  t/0/outer/0/inner  review@1  failed", raftoral(f"show t {node}"))
        assert "2 descendant runs" in raftoral(f"history t --export t.rhx {node}")
        for target in ("t", "t.rhx"):
            assert "(child outer/inner)" in raftoral(f"repl {target} {node}", "goto cause")
        edit("n.rwf", "outer + 1", "outer + 2")
        shown = raftoral("repl n.rwf", f"deploy --percent 10 {node}\nyes\nyes")
        assert "write version 2 of top into n.rwf" in shown
        assert "top@2 takes 10 % of the new runs" in shown

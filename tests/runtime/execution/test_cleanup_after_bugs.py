"""A bug parks its run before the steps of a `finally`, so that the fix continues the run."""

import logging
from textwrap import dedent, indent

import pytest

from raftoral import DefinitionRefused
from raftoral.ids import Epoch, Position, RunId
from raftoral.interface.explanations import why
from raftoral.machines.commands import Cancel, Park
from raftoral.replay import history as h
from raftoral.replay.bytecode import escapes
from raftoral.runtime.execution.driver import driver
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.definitions.releases import Project
from tests.runtime.virtual_node import compiled

pytestmark = pytest.mark.long

BUG, FIX = '{}["dent"]', '"dent"'
RELEASE = 'yield from Compute("release", "send", "release")'
UNDO = "from raftoral import undo_now; yield from undo_now()"
CLEANUPS = {
    "step": RELEASE,
    "checkpoint": f'yield from state.set("closed")\n{RELEASE}',
    "timer": f'yield from Sleep("1s")\n{RELEASE}',
    "group": 'yield from Parallel("all", Compute("release", "send", "release"), Sleep("1s"))',
    "saga": 'yield from Saga(Compute("release", "send", "release"))',
    "once": f"{RELEASE}.at_most_once()",
    "undo_now": f"{UNDO}\n{RELEASE}",
}
DAMAGED = ["book car", "send dent", "send release"]


def rental(damage=BUG, cleanup=RELEASE, handler=""):
    """Return the body of a saga that cleans up after ``damage``. ``handler`` encloses that."""
    guarded = f"""\
try:
    yield from ReceiveSignal("go")
    yield from Compute("damage", "send", {damage})
finally:
{indent(cleanup, "    ")}
"""
    if handler:
        guarded = f"try:\n{indent(guarded, '    ')}{dedent(handler)}\n"
    return (
        'state = yield from Checkpoint("state", "open")\n'
        f'yield from Compute("car", "book", "car").compensate("undo", "car")\n{guarded}'
    )


async def park(project, body, *how):
    """Release some code, and return the view of a run that has met its bug."""
    await project.release(body, *how)
    await project.start()
    await project.go()
    view = await project.view(after=3)
    assert view.status == "parked", view
    return view


async def events(project, kind, run="r"):
    """Return the events of a kind."""
    return [
        each
        for each in map(h.decode, (await project.node.history(run)).events)
        if isinstance(each, kind)
    ]


@pytest.mark.parametrize("cleanup", CLEANUPS)
def test_the_fix_continues_the_run(cleanup, tmp_path):
    """Until then, neither a restart nor `resume` takes or records anything."""
    project = Project(tmp_path)

    @project.play
    async def _():
        parked = await park(project, rental(BUG, CLEANUPS[cleanup]))
        assert parked.reason.startswith("KeyError: 'dent' at ")
        assert parked.reason.endswith(".py:10; its clean-up has not run")
        assert parked.park_code == "bug"
        assert (parked.standing, parked.attempts, parked.waiting_for) == ([], [], "")
        await project.release(project.running)
        await project.node.resume("r")
        assert ((await project.view()).events, project.calls) == (parked.events, ["book car"])
        await project.release(rental(FIX, CLEANUPS[cleanup]))
        assert (await project.view(after=3)).status == "completed"
        assert [each for each in project.calls if each != "undo car"] == DAMAGED


@pytest.mark.parametrize("cleanup", CLEANUPS)
def test_one_cancellation_cleans_up_and_compensates(cleanup, tmp_path, caplog):
    """The run does not park between the two."""
    project = Project(tmp_path)

    @project.play
    async def _():
        await park(project, rental(BUG, CLEANUPS[cleanup]))
        for _ in range(4):
            await project.release(project.running)
        caplog.clear()
        await project.node.cancel("r", reason="given up")
        view = await project.view(after=5)
        assert (view.status, view.error.message) == ("cancelled", "given up")
        rest = ["send release", "undo car"]
        assert project.calls == ["book car", *(rest[::-1] if cleanup == "undo_now" else rest)]
        assert {each.attempts for each in await events(project, h.ActivityEnded)} == {1}
        assert "is parked" not in caplog.text


def test_clean_up_without_a_step_is_withheld_too(tmp_path):
    """The checkpoint keeps its value until the cancellation."""
    project = Project(tmp_path)

    @project.play
    async def _():
        await park(project, rental(cleanup='yield from state.set("closed")'))
        assert [each.value for each in await events(project, h.CellSet)] == ["open"]
        await project.node.cancel("r")
        assert (await project.view()).status == "cancelled"
        assert [each.value for each in await events(project, h.CellSet)] == ["open", "closed"]


def test_the_second_cancellation_is_fenced(tmp_path):
    """One that was meant for another owner or history, as before a retry, has no effect."""
    project = Project(tmp_path)

    @project.play
    async def _():
        view = await park(project, rental())
        port = project.node._engine.executors[view.group]._port
        results = []
        for epoch, length in ((view.epoch + 1, view.events), (view.epoch, view.events - 1)):
            command = Cancel(RunId("r"), "late", epoch=Epoch(epoch), length=Position(length))
            port.submit(command.encode(), results.append)
        assert (await project.view()).events == view.events
        assert [each[:2] for each in results] == [["refused", "stale"]] * 2


@pytest.mark.parametrize("way", ["retry", "fork", "migrate"])
def test_other_ways_to_the_fix(way, tmp_path):
    """None of them takes the withheld compensation for one that has started."""
    project, cleanup = Project(tmp_path), CLEANUPS["undo_now"]
    head = '@durable("flow", version=2, since=2)'
    fixed = f"{head}\ndef parent():\n    def body():\n{indent(rental(FIX, cleanup), ' ' * 8)}"

    @project.play
    async def _():
        view = await park(project, rental(BUG, cleanup), "version=1")
        more = f"{fixed}\n    return (yield from Saga(body()))"
        await project.release(rental(BUG, cleanup), "version=1", more=more)
        if way == "retry":
            await project.node.terminate("r")
            await project.node.retry("r", version=2)
        elif way == "fork":
            await project.node.fork("r", view.events, new_id="f", version=2, replace=True)
        else:
            await project.node.migrate("r", 2)
        assert (await project.view("f" if way == "fork" else "r", 3)).status == "completed"
        assert project.calls == ["book car", "send dent", "undo car", "send release"]


def test_each_branch_cleans_up_after_one_cancellation(tmp_path):
    """Two of them have a bug, and one only waits."""
    project = Project(tmp_path)
    body = f"""
        def branch(name):
            try:
                yield from (ReceiveSignal("never") if name == "c" else Now())
                {BUG}
            finally:
                yield from Sleep("1s" if name == "a" else "2s")
                yield from Compute("release", "send", name)
        from raftoral import Now
        yield from ReceiveSignal("go")
        yield from ForEach("all", "abc", branch)
    """

    @project.play
    async def _():
        await park(project, body)
        assert project.calls == []
        await project.node.cancel("r")
        assert (await project.view(after=9)).status == "cancelled"
        assert sorted(project.calls) == ["send a", "send b", "send c"]


def test_an_encrypted_run_on_three_nodes(tmp_path):
    """Its owner shows the reason."""
    project = Project(tmp_path, ClusterStage(1), encrypted=True)

    @project.play
    async def _():
        assert (await park(project, rental())).reason.endswith("its clean-up has not run")
        await project.node.cancel("r")
        assert (await project.view(after=5)).status == "cancelled"
        assert project.calls == ["book car", "send release", "undo car"]


CATCH_ALL = "except Exception:  # raftoral: allow RPY36 because the bug must take its steps"
ALERT = f'{CATCH_ALL}\n    yield from Compute("alert", "send", "alert")\n    raise'


def test_a_matching_handler_sees_the_bug_and_blocks_no_release(tmp_path, caplog):
    """`show` and `fork` say that the clean-up has run. A release that changes an earlier step is still refused."""
    project = Project(tmp_path)

    @project.play
    async def _():
        view = await park(project, rental(handler=ALERT))
        assert project.calls == ["book car", "send release", "send alert"]
        assert view.reason.endswith("its clean-up has already run")
        assert "a fork repeats them" in why(view, 0).then
        with pytest.raises(DefinitionRefused, match="run r would not continue"):
            await project.release(rental(FIX, handler=ALERT).replace('("car"', '("van"'))
        await project.release(rental(FIX, handler=ALERT))
        assert "a bug has parked it after its clean-up ran" in caplog.text
        assert (await project.view()).status == "parked"
        assert len(project.calls) == 3
        with caplog.at_level(logging.WARNING):
            await project.node.fork("r", 3, new_id="f", replace=True)
        assert "took the clean-up step `release` and 1 more after event 3" in caplog.text


@pytest.mark.parametrize("parked_in", [7, 8])
def test_an_encrypted_run_that_has_cleaned_up_blocks_no_release(parked_in, tmp_path, monkeypatch):
    """Its history has no step that shows the clean-up. If it was parked without a kind, its next owner adds that."""
    project = Project(tmp_path, encrypted=True)
    cleanup = 'yield from state.set("closed")'
    handler = f"{CATCH_ALL}\n    {cleanup}\n    raise"

    @project.play
    async def _():
        with monkeypatch.context() as patched:
            if parked_in == 7:
                patched.setattr(driver, "Park", lambda *fields: Park(*fields[:3]))
            await park(project, rental(BUG, cleanup, handler))
        await project.release(project.running)
        assert (await project.view()).park_code == "bug_after_cleanup"
        await project.release(rental(FIX, cleanup, handler))
        assert (await project.view()).status == "parked"


@pytest.mark.parametrize("cleanup", [RELEASE, 'yield from state.set("closed")'])
def test_a_history_that_has_the_clean_up_replays(cleanup, tmp_path, monkeypatch):
    """Release 0.7 wrote such histories. They block no fix, and a cancellation repeats nothing."""
    project = Project(tmp_path)

    @project.play
    async def _():
        with monkeypatch.context() as patched:
            patched.setattr(escapes, "NEWEST_PYTHON", (3, 0))
            await park(project, rental(cleanup=cleanup))
        buggy, calls = await project.release(project.running), [*project.calls]
        assert (await project.view()).reason.endswith("its clean-up has already run")
        await project.release(rental(FIX, cleanup))
        await project.release(buggy)
        await project.node.cancel("r")
        assert (await project.view(after=3)).status == "cancelled"
        assert project.calls == [*calls, "undo car"]


RWF = """
activity send(what: string) -> json timeout 10s idempotent
workflow rental version 1 (days: int) {{
  try {{
    try {{
      log "{{900 / {days}}}"
      compute charge = send("charge")
    }} finally {{
      compute release = send("release")
    }}
  }} {outer}
}}
"""


@pytest.mark.parametrize(
    ("outer", "status", "calls"),
    [
        ('finally { log "done" }', "parked", []),
        ('catch OutOfRange { log "other" }', "parked", []),
        ('catch DivisionByZero { log "waived" }', "completed", ["send release"]),
        ("catch as error { fail error }", "failed", ["send release"]),
        ('finally { require days > 0 else "aborted" }', "failed", ["send release"]),
    ],
)
def test_rwf(outer, status, calls, tmp_path):
    """`amend` continues a parked run."""
    project = Project(tmp_path)
    buggy, fixed = (compiled(RWF.format(days=each, outer=outer))[0] for each in ("days", "9"))

    @project.play
    async def _():
        await project.release("yield from ()")
        await project.node.deploy_all([buggy])
        view = await project.start("rental", 0)
        assert (view.status, project.calls) == (status, calls)
        if status == "parked":
            assert view.reason.endswith("test.rwf:6; its clean-up has not run")
            await project.node.amend(fixed, buggy.meaning_hash)
            assert (await project.view(after=3)).status == "completed"
            assert project.calls == ["send charge", "send release"]

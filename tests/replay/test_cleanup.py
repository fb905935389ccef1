"""Clean-up code runs to its end, whatever cancels it and whenever, in Python and in `.rwf`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral import (
    CallWorkflow,
    Cancelled,
    Compute,
    ContinueAsNew,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    Sleep,
    StartWorkflow,
    WorkflowFailed,
    durable,
)
from raftoral.ids import RunId
from raftoral.registry.app import Registry
from raftoral.replay.history import ActivityEnded, ChildRequested
from raftoral.replay.interpreter import Replay
from raftoral.replay.rules import RELEASE_0_4
from raftoral.testing import Takes, World, rwf

MOCKS = {
    **{f"vm.{name}": Takes("2s") for name in ("use", "free", "stop", "delete", "other")},
    "vm.fail": Takes("2s", WorkflowFailed("Broke", "on purpose")),
}


def step(name):
    """Return a call of the activity with this name."""
    return Compute(name, f"vm.{name}").raises("Broke")


def rival(name):
    """Return a step whose work may stay if it loses a race."""
    return step(name).best_effort()


def clean():
    """Clean up in three steps, which take six seconds."""
    yield from step("stop")
    yield from Sleep("2s")
    yield from step("delete")


def with_finally(work=step):
    """Clean up in a `finally`."""
    try:
        yield from work("use")
    finally:
        yield from clean()


def with_except(work=step):
    """Clean up in a handler that re-raises."""
    try:
        yield from work("fail")
    except WorkflowFailed, Cancelled:
        yield from clean()
        raise


def with_group(work=step):
    """Clean up in a group that has a time limit of its own."""
    try:
        yield from work("use")
    finally:
        yield from Parallel("both", clean(), Race("limit", ReceiveSignal("never"), Sleep("3s")))


def compensated():
    """Clean up after a step that a cancellation waits for."""
    try:
        yield from step("use").compensate("vm.free")
    finally:
        yield from clean()


def with_saga(_work=step):
    """End a saga with its clean-up."""
    yield from Saga(compensated())


def failing_after(span):
    """Fail after a delay."""
    yield from Sleep(span)
    raise WorkflowFailed("Sibling", "on purpose")


def played(body, *, cancel=(), crash=None, world_class=World):
    """Run a body or a definition; ``cancel`` and ``crash`` are times. The workflow `child` runs `with_finally`."""

    @durable
    def child():
        yield from with_finally()

    @durable
    def w():
        yield from body()

    flows = [child, w] if callable(body) else [child]
    world = world_class(
        Registry(workflows=flows),
        definitions=[] if callable(body) else [body],
        mocks=MOCKS,
        real=True,
    )
    world.start("w", [])
    for at in cancel:
        world.at(at, lambda: world.cancel("run"))
    if crash:
        world.at(crash, world.crash)
    world.run()
    return world


def done(world, run_id="run"):
    """Return the names of the activity steps that succeeded."""
    ended = [each for each in world.events(run_id) if isinstance(each, ActivityEnded) and each.ok]
    return [("undo " * e.path.startswith("undo/")) + e.path.split("/")[-1] for e in ended]


TIMES = ["1s", "3s", "5s", "6500ms"]
BODIES = [with_finally, with_except, with_group, with_saga]


@pytest.mark.long
@pytest.mark.parametrize("at", TIMES)
@pytest.mark.parametrize("body", BODIES)
@pytest.mark.parametrize("source", ["caller", "race", "sibling"])
def test_cleanup_finishes_and_nothing_else_starts(source, body, at):
    """The cancellation arrives before the clean-up or in each of its steps; a crash forces a replay."""

    def branch():
        work = rival if source == "race" else step
        yield from body(work)
        yield from work("other")

    def flow():
        if source == "caller":
            yield from branch()
        elif source == "race":
            yield from Race("group", branch(), Sleep(at))
        else:
            yield from Parallel("group", branch(), failing_after(at))

    world = played(flow, cancel=[at, "6700ms"] if source == "caller" else [], crash="6600ms")
    steps = done(world)
    assert [each for each in steps if "use" not in each] == ["stop", "delete"]
    assert ("undo use" in steps) == (body is with_saga)
    failed = body is with_except and at != "1s"
    by_caller = "failed" if failed else "cancelled"
    expected = {"caller": by_caller, "race": "completed", "sibling": "failed"}
    assert world.status("run") == expected[source]
    stepwise = Replay(RunId("run"), world.begin(world.definition_of("run")), lockstep=True)
    stepwise.feed_all(world.history("run"))  # As the debugger does.
    assert (stepwise.ended, stepwise.uncommitted) == (True, [])


@pytest.mark.sampled
@pytest.mark.parametrize("at", TIMES)
@pytest.mark.parametrize("body", [with_finally, with_group, with_saga])
def test_a_run_that_ends_with_its_cleanup_is_cancelled(body, at):
    """No later effect is needed to raise the cancellation."""
    world = played(body, cancel=[at])
    assert world.status("run") == "cancelled"
    assert "delete" in done(world)


def test_a_child_finishes_its_cleanup_when_its_parent_is_cancelled():
    """The child defers the cancellation like any run."""

    def flow():
        yield from CallWorkflow("it", "child")

    world = played(flow, cancel=["3s"])
    assert done(world, "run/0/it") == ["use", "stop", "delete"]
    assert world.status("run/0/it") == "cancelled"


def test_a_child_that_is_cleanup_is_not_cancelled():
    """A child after the clean-up does not start."""

    def flow():
        try:
            yield from step("use")
        finally:
            yield from CallWorkflow("it", "child")
        yield from StartWorkflow("late", "child")

    world = played(flow, cancel=["3s"])
    assert (world.status("run"), world.status("run/0/it")) == ("cancelled", "completed")
    assert [e.path for e in world.events() if isinstance(e, ChildRequested)] == ["it"]


def test_a_handler_that_recovers_is_interrupted():
    """A fallback is ordinary code, and may wait forever."""

    def flow():
        try:
            yield from step("fail")
        except WorkflowFailed:
            yield from ReceiveSignal("never")

    assert played(flow, cancel=["3s"]).status("run") == "cancelled"


def test_a_run_is_not_cancelled_past_a_handler_that_never_ran():
    """All its work is done, so it completes."""

    def flow():
        try:
            yield from with_finally()
        except Cancelled:
            yield from step("free")
            raise

    assert played(flow, cancel=["3s"]).status("run") == "completed"


def test_continuing_as_new_does_not_lose_a_deferred_cancellation():
    """The next generation would have no record of it."""

    def flow():
        try:
            yield from step("use")
        finally:
            yield from clean()
            yield from ContinueAsNew()

    world = played(flow, cancel=["3s"])
    assert (world.status("run"), done(world)) == ("cancelled", ["use", "stop", "delete"])


def test_runs_of_the_last_release_keep_their_rule():
    """Their histories record the interrupted clean-up."""

    class OldWorld(World):
        def _start_command(self, *args, **options):
            return replace(super()._start_command(*args, **options), rules=RELEASE_0_4.number)

    assert done(played(with_finally, cancel=["3s"], world_class=OldWorld)) == ["use"]


CLEAN = "compute vm.stop()\n sleep 2s\n compute vm.delete()\n"


def written(tmp_path, body):
    """Compile a `.rwf` workflow with this body."""
    names = ("use", "free", "stop", "delete", "other", "fail")
    activities = (f"activity vm.{name}() raises Broke timeout 1m idempotent\n" for name in names)
    head = "error Broke\n" + "".join(activities)
    (tmp_path / "w.rwf").write_text(f"{head}workflow w version 1 () {{\n{body}\n}}\n")
    return rwf(tmp_path / "w.rwf")


@pytest.mark.sampled
@pytest.mark.parametrize("at", TIMES[1:])
@pytest.mark.parametrize(
    ("body", "status"),
    [
        (f"try {{ compute vm.use() }} finally {{ {CLEAN} }}", "cancelled"),
        (f"try {{ compute vm.fail() }} catch as e {{ {CLEAN} fail e }}", "failed"),
        (
            f"try {{ compute vm.fail() }} catch as e {{ {CLEAN}"
            'if e.name == "x" { fail e } else { fail e } }',
            "failed",
        ),
    ],
    ids=["finally", "catch", "catch-if"],
)
def test_cleanup_finishes_in_the_language(tmp_path, body, status, at):
    """`finally`, and a `catch` that always fails."""
    world = played(written(tmp_path, body), cancel=[at], crash="6600ms")
    assert (world.status("run"), done(world)[-2:]) == (status, ["compute#1", "compute#2"])


@pytest.mark.parametrize("end", ["", 'if e.name == "Broke" { return none }\n fail e'])
def test_a_catch_that_may_recover_is_interrupted(tmp_path, end):
    """One way out other than `fail` makes it ordinary code."""
    body = f"try {{ compute vm.fail() }} catch as e {{ {CLEAN} {end} }}"
    world = played(written(tmp_path, body), cancel=["3s"])
    assert (world.status("run"), done(world)) == ("cancelled", [])

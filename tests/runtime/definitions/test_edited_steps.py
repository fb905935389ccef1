"""What an edit of a function may change in the steps and compensations of its runs."""

import pytest

from raftoral import ResultExpired, RunConflict, UsageError
from raftoral.replay.history import ActivityEnded, decode
from raftoral.runtime.base.sealing import mask_event
from raftoral.runtime.control.retry.cuts import Cuts
from tests.runtime.definitions.releases import MARK, Project

GO = "\nyield from ReceiveSignal('go')\n"
FAIL = "\nraise WorkflowFailed('Chosen')\n"
SLOWLY = ".retry(99, first='20s', factor_percent=100)"


@pytest.fixture(params=["plain", pytest.param("encrypted", marks=pytest.mark.long)])
def app(request, tmp_path):
    """A project on one node."""
    return Project(tmp_path, encrypted=request.param == "encrypted")


def step(argument, options="", name="a", activity="send"):
    """Return the source of a step."""
    return f"\n{name} = yield from Compute({name!r}, {activity!r}, {argument!r}).raises('Refused'){options}"


@pytest.mark.long
def test_a_completed_step_needs_the_mark_in_the_code_or_in_its_event(app):
    """It keeps its result, its activity is always compared, and the previous release replays what the edit did."""

    def body(*first, **more):
        return step(*first, **more) + GO + step(*first, name="b") + GO + "return [a, b]"

    @app.play
    async def _():
        first = await app.release(body("old"))
        await app.start()
        assert "'new'" in await app.refusal(body("new"))
        assert "book" in await app.refusal(body("old", MARK, activity="book"))
        await app.release(body("new", MARK))
        await app.go()
        await app.release(first)
        assert (await app.go()).result == ["old", "new"]
        assert app.calls == ["send old", "send new"]


@pytest.mark.long
def test_an_attempted_step_needs_the_mark_and_keeps_its_key(app):
    """Its next attempt has the new arguments."""

    @app.play
    async def _():
        app.fail("old")
        await app.release(step("old", SLOWLY))
        await app.start()
        assert "`.allow_changed_arguments()`" in await app.refusal(step("new", SLOWLY))
        assert "keep its activity" in await app.refusal(step("old", MARK, activity="book"))
        await app.release(step("new", SLOWLY + MARK))
        assert (await app.view(after=20)).status == "completed"
        assert (app.calls[0], app.calls[-1], len({*app.keys})) == ("send old", "send new", 1)


@pytest.mark.long
def test_the_mark_counts_for_a_step_with_a_compensation_only_once_it_has_ended(app):
    """Until then, its key may stand for work that the new compensation does not undo."""
    options = SLOWLY + MARK + ".compensate('undo', RESULT)" + GO + FAIL

    @app.play
    async def _():
        app.fail("old")
        await app.release(step("old", options))
        await app.start()
        assert "it has a compensation" in await app.refusal(step("new", options))
        app.fail()
        await app.view(after=20)
        await app.release(step("new", options))
        assert (await app.go()).status == "failed"
        assert app.calls[-2:] == ["send old", "undo old"]


@pytest.mark.long
def test_a_step_in_doubt_with_a_compensation_keeps_its_call(app):
    """It is being repeated under its key."""

    def body(argument, undo):
        return step(argument, MARK + undo) + GO

    @app.play
    async def _():
        app.fail("old", error=TimeoutError)
        await app.release(body("old", ".compensate('undo', RESULT, 5)"))
        await app.start()
        assert "'new'" in await app.refusal(body("new", ".compensate('undo', RESULT, 5)"))
        await app.release(body("old", ".retry(2).compensate('undo', RESULT, 5)"))


@pytest.mark.long
def test_a_compensation_must_equal_the_recorded_one_unless_it_is_marked_itself(app):
    """The mark of its step does not cover it."""

    def body(undo):
        return step("seat", MARK + undo, activity="book") + GO + FAIL

    @app.play
    async def _():
        first = await app.release(body(".compensate('undo', RESULT, 500)"))
        await app.start()
        assert "undo('seat', 700)" in await app.refusal(body(".compensate('undo', RESULT, 700)"))
        assert "has none" in await app.refusal(body(""))
        other = f".undone_by(lambda r: Compute(None, 'send', r){MARK})"
        assert "send('seat')" in await app.refusal(body(other))
        await app.release(body(".undone_by(lambda r: Compute(None, 'undo', r, 500).retry(9))"))
        await app.release(body(f".undone_by(lambda r: Compute(None, 'undo', r, 700){MARK})"))
        await app.start(id="later")
        await app.go()
        await app.release(first)
        await app.go("later")
        assert app.calls[2:] == ["undo seat 700", "undo seat 500"]


@pytest.mark.long
def test_a_compensation_that_reads_what_other_branches_change_does_not_stop_its_own_code(app):
    """It is recorded before the results of those branches are replayed."""
    body = """
        done = []
        def leg(n):
            yield from Compute("a", "book", n).undone_by(lambda r: Compute(None, "undo", r, len(done)))
            done.append(n)
        yield from ForEach("legs", range(3), leg)
        yield from ReceiveSignal("go")
        raise WorkflowFailed("Chosen")
    """

    @app.play
    async def _():
        first = await app.release(body)
        await app.start()
        await app.release(first)
        assert (await app.go()).error.name == "Chosen"
        assert app.calls[3:] == ["undo 2 2", "undo 1 1", "undo 0 0"]


@pytest.mark.long
def test_a_result_is_settled_even_if_its_compensation_cannot_be_built(app):
    """The run parks at the bug, which blocks no release, and the fix does not repeat the step."""

    @app.play
    async def _():
        await app.release(step("seat", ".undone_by(lambda r: {}[r])"))
        assert (await app.start()).status == "parked"
        await app.release(step("seat", ".undone_by(lambda r: Compute(None, 'undo', r))"))
        assert ((await app.view()).status, app.calls) == ("completed", ["send seat"])


def test_recorded_calls_are_encrypted(tmp_path):
    """Neither the disk nor a reader without the key has them."""
    app = Project(tmp_path, encrypted=True)
    body = f"""
        yield from Compute("a", "book", 1).compensate("undo", secret)
        yield from Compute("b", "send", 2, secret).at_most_once()
        yield from Compute("c", "send", 3, secret){SLOWLY}
    """

    @app.play
    async def _():
        app.fail("3")
        await app.release(body, parameters="secret")
        await app.start("flow", "hunter2")
        view = await app.node.history("r")
        _, booked, claim, _, failed = map(decode, view.events)
        assert all(b"hunter2" in call for call in (booked.undo, claim.attempted, failed.attempted))
        assert b"hunter2" not in app.stage.stored()
        _, booked, claim, sent, failed = (decode(mask_event(data)) for data in view.stored)
        assert booked.undo == claim.attempted == failed.attempted == sent.call
        assert not sent.undo


# ------------------------------------------------------------------ retry and fork


def test_a_retry_is_checked_and_reuses_a_marked_step(app):
    """A failed run blocks no release, so its code may have changed in any way."""

    def body(mail):
        return mail + step("pay", name="pay")

    @app.play
    async def _():
        app.fail("pay")
        await app.release(body(step("old")))
        assert (await app.start()).status == "failed"
        app.fail()
        await app.release(body(step("new")))
        assert "--dry-run" in (await app.view()).retry_refusal
        with pytest.raises(RunConflict, match="different arguments"):
            await app.node.retry("r")
        await app.release(body(step("new", MARK)))
        await app.node.retry("r")
        assert (await app.view()).status == "completed"
        assert app.calls == ["send old", "send pay", "send pay"]


@pytest.mark.long
def test_a_marked_step_keeps_its_key_through_retries(app):
    """Only ``new_keys`` renews the key."""

    @app.play
    async def _():
        app.fail("old", "new")
        first = await app.release(step("old"))
        await app.start()
        for code in step("new", MARK), first, step("new", MARK):
            await app.release(code)
            await app.node.retry("r")
            await app.view()
        await app.node.retry("r", new_keys=True)
        await app.view()
        assert [key == app.keys[0] for key in app.keys] == [True] * 4 + [False]


@pytest.mark.long
def test_a_run_that_its_own_code_failed_is_retried_on_the_fix(app):
    """A plain retry is refused only while the code would fail in the same way."""

    @app.play
    async def _():
        await app.release(step("once") + FAIL)
        assert (await app.start()).retry_refusal
        with pytest.raises(UsageError, match="cannot continue"):
            await app.node.retry("r")
        await app.release(step("once"))
        assert not (await app.view()).retry_refusal
        await app.node.retry("r")
        assert ((await app.view()).status, app.calls) == ("completed", ["send once"])


def test_a_run_that_is_deleted_during_the_check_of_its_retry_has_expired(tmp_path, monkeypatch):
    """That is not mistaken for a history that cannot be cut."""
    app, find = Project(tmp_path), Cuts.find

    async def find_after_deletion(cuts, run_id, generation, events, options):
        if options.on_other_code:
            await app.node.delete(run_id)
        return await find(cuts, run_id, generation, events, options)

    @app.play
    async def _():
        app.fail("pay")
        await app.release(step("pay"))
        await app.start()
        monkeypatch.setattr(Cuts, "find", find_after_deletion)
        with pytest.raises(ResultExpired):
            await app.node.retry("r")


@pytest.mark.long
def test_the_retry_of_a_parent_continues_its_corrected_child(app):
    """Before the fix, it is refused as futile."""
    parent = "@durable\ndef parent(): yield from CallWorkflow('child', flow)"

    @app.play
    async def _():
        await app.release(step("once") + FAIL, more=parent)
        assert "would fail again" in (await app.start("parent")).retry_refusal
        await app.release(step("once"), more=parent)
        await app.node.retry("r")
        assert ((await app.view()).status, app.calls) == ("completed", ["send once"])


@pytest.mark.long
def test_a_fork_is_checked_as_on_other_code(app):
    """It keeps the result of a marked step."""

    @app.play
    async def _():
        await app.release(step("old") + "\nreturn a")
        await app.start()
        for edit, reason in (step("new"), "arguments"), (step("old") + "\n{}[a]", "parked at once"):
            await app.release(edit)
            with pytest.raises(RunConflict, match=reason):
                await app.node.fork("r", 2, new_id="copy")
        await app.release(step("new", MARK) + "\nreturn a")
        await app.node.fork("r", 2, new_id="copy")
        assert ((await app.view("copy")).result, app.calls) == ("old", ["send old"])


def test_a_large_result_is_stored_beside_its_mark_and_compensation(app):
    """The compensation's long call is compared by its digest."""
    body = f"a = yield from Compute('a', 'send', ['x' * 9000, 0.5]){MARK}.compensate('undo', RESULT, 1){GO}return a"

    @app.play
    async def _():
        await app.release(body)
        await app.start()
        end = decode((await app.node.history("r")).events[1])
        assert isinstance(end, ActivityEnded)
        assert 0 < len(end.undo) < 100
        assert "compensation" in await app.refusal(body.replace("RESULT, 1", "RESULT, 2"))
        assert (await app.go()).result == ["x" * 9000, 0.5]

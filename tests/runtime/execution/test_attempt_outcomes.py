"""The outcome of a step, for each way in which its attempt can end and each kind of activity.

`test_stopped_attempts` has worker processes, and `tests.frameworks.test_fences` transactions.
"""

import asyncio
from itertools import product

import pytest

from raftoral import Compute, Queue, Registry, Saga, activity, current_attempt, durable, remember
from raftoral.errors import CorruptionError
from raftoral.replay.attempt_outcomes import recorded_outcome, step_outcomes
from raftoral.replay.history import (
    ActivityEnded,
    AttemptClaimed,
    Remembered,
    decode,
    decode_untrusted,
    encode,
)
from raftoral.values.limits import LARGE_BYTES_MAX
from tests.harness.runs.virtual_stage import VirtualStage

KINDS = ("plain", "once", "saga")

# fmt: off
TABLE = [
    # The attempts, the step's limit, and the actions       plain        once         saga
    ("return",          "",          "",                    "done        done         done"),
    ("oversize",        "",          "",                    "unknown     unknown      unknown"),
    ("raise",           "",          "",                    "no_effect   no_effect    no_effect"),
    ("unreached",       "",          "",                    "no_effect   no_effect    no_effect"),
    ("part",            "",          "",                    "partial     partial      partial"),
    ("reset",           "",          "",                    "unknown     unknown      unknown"),
    ("inner_cancel",    "",          "",                    "unknown     unknown      unknown"),
    ("hang",            "timeout",   "",                    "unknown     unknown      unknown"),
    ("hang",            "heartbeat", "",                    "unknown     unknown      unknown"),
    ("hang",            "deadline",  "",                    "unknown     unknown      unknown"),
    ("hang",            "",          "cancel",              "unknown     unknown      done"),
    ("heed",            "",          "cancel",              "partial     partial      partial"),
    ("heed_raise",      "",          "cancel",              "unknown     unknown      partial"),
    ("hang",            "queue",     "cancel",              "not_started not_started  not_started"),
    ("hang unreached",  "",          "crash",               "unknown     unknown      unknown"),
    ("hang raise",      "",          "crash",               "unknown     unknown      unknown"),
    ("hang unreached",  "",          "terminate retry",     "unknown     unknown      unknown"),
    ("hang",            "", "pause crash cancel resume",    "unknown     unknown      unknown"),
    ("heed",            "", "pause stop cancel resume",     "unknown     unknown      unknown"),
    ("reset unreached", "",          "again",               "unknown     unknown      unknown"),
    ("reset raise",     "",          "again",               "unknown     unknown      unknown"),
    ("part unreached",  "",          "again",               "partial     partial      partial"),
]
# fmt: on

ERRORS = {
    "raise": ValueError,
    "heed_raise": ValueError,
    "part": ValueError,
    "unreached": ConnectionRefusedError,
    "reset": ConnectionResetError,
    "inner_cancel": asyncio.CancelledError,
}
SECONDS = {"hang": 15, "heed": 2, "heed_raise": 2}


@durable
def one_step(name: str, kind: str, limit: str):
    """Take a step of that kind, with one attempt, in a saga."""
    step = Compute("step", name).retry(1)
    if limit:
        step = getattr(step, limit)("closed" if limit == "queue" else "1s")
    if kind != "plain":
        step = step.at_most_once() if kind == "once" else step.compensate("undo")
    return (yield from Saga(step))


def application(stage, script, undone):
    """Return activities whose attempts follow ``script`` in each run, and then succeed."""
    scripts = {}

    def next_word():
        return next(scripts.setdefault(current_attempt().run_id, iter(script)), "return")

    def finish(word):
        if word.startswith("heed"):
            assert current_attempt().cancelled
        if word in ERRORS:
            raise ERRORS[word]
        return "x" * LARGE_BYTES_MAX if word == "oversize" else "x"

    @activity("task")
    async def task():
        if (word := next_word()) == "part":
            await remember("half", str)
        try:
            await asyncio.sleep(SECONDS.get(word, 0))
        except asyncio.CancelledError:
            if not word.startswith("heed"):
                raise
        return finish(word)

    @activity("thread")
    def thread():
        if (word := next_word()) == "part":
            remember("half", str)
        stage.block(SECONDS.get(word, 0))
        return finish(word)

    @activity("undo")
    async def undo():
        undone.append(current_attempt().run_id)

    closed = Queue("closed", concurrency=0)
    return Registry(workflows=[one_step], activities=[task, thread, undo], queues=[closed])


@pytest.mark.sampled
@pytest.mark.parametrize(("script", "limit", "actions", "expected"), TABLE)
def test_every_end_of_an_attempt_has_its_outcome(script, limit, actions, expected):
    """It is the same in a task and in a thread, and a cancelled saga compensates what is done.

    For an unknown outcome it waits for a verdict, unless a crash has cut the last attempt off.
    """
    stage, undone, asked, seen = VirtualStage(), [], [], {}
    registry = application(stage, script.split(), undone)
    ids = [f"{name}-{kind}" for name, kind in product(("task", "thread"), KINDS)]

    async def story():
        settings = {"data": "memory", "listen": "127.0.0.1:7400", "stop_grace": 0}
        await stage.start(registry, **settings)
        for run_id in ids:
            await stage.node.start_run(one_step, [*run_id.split("-"), limit], id=run_id)
        for action in actions.split():
            await asyncio.sleep(0.5)
            if action in ("crash", "stop"):
                await stage.stop(crash=action == "crash")
                await stage.start(registry, **settings)
            elif action == "again":
                for run_id in ids:
                    await stage.node.resolve(run_id, "step", "again")
            else:
                for run_id in ids:
                    await getattr(stage.node, action)(run_id)
        await asyncio.sleep(30)
        for run_id in ids:
            if (await stage.node.show(run_id)).held:
                await stage.node.cancel(run_id)
                await asyncio.sleep(1)
            if (view := await stage.node.show(run_id)).held:
                assert [each.path for each in view.holds] == ["undo/step#outcome"]
                assert run_id not in undone
                await stage.node.resolve(run_id, "undo/step#outcome", "done", result="x")
                asked.append(run_id)
            status = (await stage.node.wait(run_id, 60)).status
            events = map(decode, (await stage.node.history(run_id)).events)
            end = next(each for each in events if isinstance(each, ActivityEnded))
            seen[run_id] = outcome = recorded_outcome(end)
            if run_id.endswith("saga") and status != "completed":
                assert undone.count(run_id) == (end.ok or outcome in ("done", "unknown"))

    assert stage.run(story()) == []
    # A cancellation interrupts a task, and waits for a thread.
    in_threads = (
        "done done done" if (script, limit, actions) == ("hang", "", "cancel") else expected
    )
    assert seen == dict(zip(ids, f"{expected} {in_threads}".split(), strict=True))
    is_cut_off = actions.startswith("pause crash")
    in_doubt = [each for each in ids if each.endswith("saga") and seen[each] == "unknown"]
    assert asked == ([] if is_cut_off else in_doubt)


def failed(name, path="a", outcome=""):
    """Return the end of a failed step."""
    return ActivityEnded(path, b"", False, [name, "", {}], 1, outcome=outcome)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([failed("Declined")], "no_effect"),
        ([failed("Timeout")], "unknown"),
        ([failed("Timeout", outcome="no_effect")], "no_effect"),
        ([failed("Cancelled")], "unknown"),
        ([failed("Cancelled", outcome="not_started")], "not_started"),
        ([Remembered("a", "half", 0, None), failed("Declined")], "partial"),
        ([AttemptClaimed("a", 1)], "unknown"),
        ([failed("Timeout"), failed("Declined", "undo/a#outcome")], "no_effect"),
        ([failed("Timeout"), ActivityEnded("undo/a#outcome", b"", True, 1, 1)], "done"),
    ],
)
def test_a_history_proves_only_what_it_has_recorded(events, expected):
    """Earlier releases recorded no outcome, and did not say whether a cancelled step was in flight."""
    assert step_outcomes(events) == {"a": expected}


def test_an_event_with_an_invalid_outcome_is_rejected():
    """A replay could not read it."""
    with pytest.raises(CorruptionError):
        decode_untrusted(encode(failed("Declined", outcome="perhaps")))

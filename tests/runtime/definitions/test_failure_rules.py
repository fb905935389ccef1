"""The rules for failures other than holds, and what a release does to them."""

import asyncio
from enum import Enum
from typing import TypedDict

import pytest

from raftoral import Checkpoint, DefinitionRefused, RaftoralError, Registry, durable
from raftoral.machines import entry_format
from tests.runtime.control.asks import virtual
from tests.runtime.control.hold_flows import CALLS, DONE, FAULTS, pay, serving, state
from tests.runtime.definitions.releases import Project
from tests.runtime.virtual_node import virtual_node

SHARE = """
record Receipt {{ what: string }}
activity work(what: string) -> Receipt timeout 5s idempotent
activity revert(receipt: Receipt) timeout 5s idempotent
workflow share version {} (n: int) -> int {{
  saga {{
    compute seat = work("seat") compensate revert(seat) retry 1
    {}
  }}
}}
"""


@virtual
async def test_a_bug_in_rwf_parks_and_its_fix_moves_the_run():
    """The fix completes the saga, whose compensation is unchanged."""
    async with serving() as node:
        await node.deploy(SHARE.format(1, "return [5][n]"))
        await node.start("share", 1, id="r")
        assert await state(node) == "parked"
        await node.deploy(SHARE.format(2, "return [5, 6][n]"))
        await node.migrate("r", 2)
        assert (await state(node), CALLS) == (6, ["seat"])


@pytest.mark.long
@virtual
async def test_retry_1_attempts_a_compensation_once():
    """A deliberate failure is no bug."""
    async with serving(**{"revert seat": "down"}) as node:
        await node.deploy(SHARE.format(1, 'fail "no"'))
        await node.start("share", 1, id="r")
        assert (await state(node, after=30), CALLS) == ("held", ["seat", "revert seat"])


@pytest.mark.parametrize("how", ["", "undo"])
@virtual
async def test_a_retry_never_goes_back_past_work(how):
    """It continues a run that has done nothing since its failure."""
    async with serving(ship="declined") as node:
        await node.start(pay, how, id="r")
        assert await state(node) == "failed"
        FAULTS.clear()
        if how:
            with pytest.raises(RaftoralError, match="never goes back past work"):
                await node.retry("r")
        else:
            await node.retry("r")
        assert await state(node) == ("failed" if how else "card")
        assert CALLS.count("card") == 1


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["", "once"])
@pytest.mark.parametrize("stop", ["terminate", "cancel"])
@virtual
async def test_a_retry_does_not_repeat_a_step_in_doubt(how, stop):
    """Only a verdict does."""
    async with serving(card="lost") as node:
        await node.start(pay, how, id="r")
        assert await state(node) == "in doubt"
        await getattr(node, stop)("r")
        await state(node)
        FAULTS.clear()
        if stop == "cancel":
            with pytest.raises(RaftoralError, match="`card` may have had an effect"):
                await node.retry("r")
        else:
            await node.retry("r")
            assert await state(node) == "in doubt"
        assert (CALLS, len(DONE)) == (["card"], 1)


@pytest.mark.long
def test_a_step_in_a_race_parks_before_it_starts(tmp_path):
    """The lint cannot see this one. The corrected code continues the run."""
    app = Project(tmp_path)
    body = (
        'steps = {{"a": Compute("s", "send", 1){}}}\nyield from Race(None, b=Sleep("1h"), **steps)'
    )

    @app.play
    async def _():
        await app.release(body.format(""))
        view = await app.start()
        assert (view.status, "best_effort" in view.reason, app.calls) == ("parked", True, [])
        await app.release(body.format(".best_effort()"))
        assert (await app.view()).status == "completed"


def test_a_removed_timeout_is_not_taken_for_its_signal(tmp_path):
    """The release is refused."""
    app = Project(tmp_path)
    body = 'yield from ReceiveSignal("yes", str){}\nyield from ReceiveSignal("go")'

    @app.play
    async def _():
        await app.release(body.format('.timeout("1s")'))
        await app.start()
        await asyncio.sleep(2)
        with pytest.raises(DefinitionRefused, match="run r would not continue"):
            await app.release(body.format(""))


@pytest.mark.long
def test_a_step_that_succeeds_costs_no_further_commit(tmp_path, monkeypatch):
    """Twenty more steps apply twenty more entries."""
    split, entries, counts = entry_format.split, [], []
    monkeypatch.setattr(entry_format, "split", lambda entry: entries.append(1) or split(entry))
    app, body = Project(tmp_path), 'for n in range(steps):\n    yield from Compute(None, "send", n)'

    @app.play
    async def _():
        await app.release(body, parameters="steps")
        for steps in (20, 40):
            entries.clear()
            await app.node.run("flow", steps)
            counts.append(len(entries))

    assert counts[1] - counts[0] == 20


class Stage(Enum):
    """The value of a checkpoint."""

    NEW = "new"


class Checkpoints(TypedDict):
    """What the query expects."""

    stage: Stage


def is_new(checkpoints: Checkpoints) -> bool:
    """Compare with a member."""
    return checkpoints["stage"] is Stage.NEW


@virtual
async def test_a_query_gets_the_classes_that_it_names():
    """Its parameter is a `TypedDict`."""

    @durable(queries={"is_new": is_new})
    def staged():
        yield from Checkpoint("stage", Stage.NEW)

    async with virtual_node(Registry(workflows=[staged])) as node:
        await node.run(staged, id="r")
        assert await node.query("r", "is_new") is True

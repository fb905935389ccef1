"""The code that a refusal advises is accepted, and keeps the program's meaning."""

import asyncio
import re

import pytest

from raftoral import DefinitionRefused, InvalidInput, Registry, RunHeld, activity, testing
from tests.runtime.definitions.releases import Project
from tests.runtime.definitions.rollouts import Shop
from tests.runtime.executors import run

pytestmark = pytest.mark.long

INSTALMENTS = """
first = {}
yield from Compute("first", "send", first)
yield from ReceiveSignal("go")
yield from Compute("rest", "send", 900 - first)
"""


def test_the_first_advice_for_a_changed_amount_keeps_the_total(tmp_path):
    """Both an old and a new run pay 900."""
    project = Project(tmp_path)

    @project.play
    async def _():
        await project.release(INSTALMENTS.format(300))
        await project.start()
        with pytest.raises(DefinitionRefused) as refusal:
            await project.release(INSTALMENTS.format(450))
        version, is_old = re.search(
            r"help: write (version=\d+)[^`]*`(.*?)`", str(refusal.value)
        ).groups()
        await project.release(
            INSTALMENTS.format(f"300 if {is_old} else 450"), f"{version}, since=1"
        )
        await project.go()
        await project.start(id="new")
        await project.go("new")
        assert project.calls == ["send 300", "send 600", "send 450", "send 450"]


async def remind() -> str:
    """Stand for the work of a task."""
    return "reminded"


@run
async def test_the_advice_for_a_renamed_task_continues_its_runs(tmp_path):
    """It names the decorator that the user has written."""
    old, new = (activity(name, task=True)(remind) for name in ("remind", "notify"))
    async with Shop(tmp_path) as shop:
        await shop.roll_out(Registry(activities=[old]))
        await shop.node().start_run(old.task, id="r", delay="1m")
        refusal = await shop.restart(Registry(activities=[new]))
        kept = eval(re.search("keep `@(.*?)`", refusal)[1])(remind)
        await shop.roll_out(Registry(activities=[new, kept]))
        await asyncio.sleep(60)
        assert (await shop.view()).result == "reminded"


async def _generated():
    return (each for each in "ab")


async def _listed():
    return [*"ab"]


async def _wrong_default(letters: str = None):  # noqa: RUF013
    return [*(letters or "ab")]


async def _optional(letters: str | None = None):
    return [*(letters or "ab")]


@pytest.mark.parametrize(
    ("slip", "advice", "corrected"),
    [
        (_generated, "return a list", _listed),
        (_wrong_default, "with `| None` in its type", _optional),
    ],
)
def test_a_corrected_task_returns_what_was_meant(slip, advice, corrected):
    """One returns a generator, and one has a default that cannot be stored as its type."""
    with pytest.raises((InvalidInput, RunHeld), match=re.escape(advice)):
        testing.run(activity("letters", task=True)(slip).task, real=True)
    assert testing.run(activity("letters", task=True)(corrected).task, real=True).result == [*"ab"]

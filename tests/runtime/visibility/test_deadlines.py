"""What views tell an operator about the time that is left."""

import asyncio
from datetime import timedelta

import pytest

from raftoral import Registry, WorkflowFailed, activity, errors
from raftoral.interface.explanations import why
from raftoral.registry.notation import notation_of
from raftoral.values import instant_of
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

SOURCE = """
error Declined
activity bank.pay() raises Declined timeout 1s idempotent
workflow ask version 1 (within: duration) {
  signal yes()
  await yes timeout within else { compute bank.pay() retry 1 }
}
"""
DAY = 86_400_000


@activity("bank.pay")
async def pay() -> None:
    """Fail."""
    raise WorkflowFailed("Declined")


def test_a_cause_has_the_earliest_timeout_of_all_its_runs():
    """That run need not be among the examples, and the time follows its end."""

    async def main():
        async with virtual_node(Registry(activities=[pay])) as node:
            await node.deploy(SOURCE)
            for days in (9, 8, 7, 6, 5, 4, 3):
                await node.start_run("ask", {"within": f"{days}d"}, id=f"r{days}")
                await asyncio.sleep(0.1)
            for days in (3, 4):
                (cause,) = (await node.attention()).causes
                assert round((cause.due - node.clock.wall()) / DAY) == days
                await node.signal(f"r{days}", "yes", {})
                await asyncio.sleep(0.1)

    run(main())


@pytest.mark.long
def test_a_failed_run_says_until_when_it_can_be_retried():
    """It is kept until then, and purged soon after."""

    async def main():
        retention = timedelta(seconds=30)
        async with virtual_node(Registry(activities=[pay]), retention=retention) as node:
            await node.deploy(SOURCE)
            await node.start_run("ask", {"within": "1s"}, id="r")
            view = await node.reaches("r", "failed")
            assert f"before {instant_of(view.retry_until):%Y-%m-%d}" in str(why(view, 0))
            await asyncio.sleep((view.retry_until - node.clock.wall()) / 1_000 - 0.1)
            assert (await node.show("r")).status == "failed"
            await asyncio.sleep(25)
            with pytest.raises(errors.ResultExpired):
                await node.retry("r")
            with pytest.raises(errors.UnknownRun, match=r"after the commit.*try again"):
                await anext(node.stream("undelivered"))

    run(main())


@pytest.mark.parametrize(
    ("body", "days"),
    [
        ("parallel { branch a { await yes } branch b { sleep 2d } }", 0),
        ("parallel { branch a { await yes timeout 30d else {} } branch b { sleep 2d } }", 30),
        ("race as _r { branch a { await yes } branch b { sleep 1d sleep 9d } after 3d {} }", 3),
    ],
)
def test_a_wait_has_only_the_timer_that_ends_it(body, days):
    """In `show` and in `attention`."""
    source = f"workflow w version 1 () {{ signal yes() {body} }}"

    async def main():
        async with virtual_node(Registry()) as node:
            await node.deploy(source)
            await node.start_run("w", {}, id="r")
            await asyncio.sleep(1)
            now, (cause,) = node.clock.wall(), (await node.attention()).causes
            assert round((cause.due and cause.due - now) / DAY) == days
            text = why(await node.show("r"), now, notation_of("rwf", source, "w", 1)).then
            assert (f"times out in {days - 1}d23h" in text) if days else "time" not in text

    run(main())

"""Commands say why work waits in a queue, and count its attempts in one way."""

import asyncio

import pytest

from raftoral import BlockingNode, Compute, Queue, Registry, Saga, activity, durable
from raftoral.cli import main
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

IMPORTS = Queue("imports", concurrency=1, per_key=1)
TEXT = """
workflow part version 1 () -> int { return 1 }
workflow whole version 1 () {
  call first = part() limit "imprts"
  call again = part() limit "imports"
}
"""


@activity(idempotent=True)
async def load(how: str) -> None:
    """Fail."""
    raise TimeoutError if how == "lost" else KeyError


@durable
def job(how: str):
    """Park, or hold a step."""
    assert how != "park"
    yield from Compute("load", load, how)


@durable
def booking():
    """Keep asking for a step's outcome, also after a cancellation."""
    yield from Saga(Compute("load", load, "lost").compensate(load, ""))


registry = Registry(workflows=[job, booking], activities=[load], queues=[IMPORTS])


@pytest.mark.sampled
@pytest.mark.parametrize(("how", "key"), [("park", "b"), ("hold", "a")])
@in_virtual_time
async def test_doctor_names_a_queue_in_which_a_stuck_run_blocks_others(how, key):
    """Only while one waits. That run has no attempt yet."""

    async def warnings():
        await asyncio.sleep(2)
        return [
            each.text for each in (await node.status()).warnings if each.code == "queue_blocked"
        ]

    async with virtual_node(registry) as node:
        await node.start_run(job, [how], id="stuck", queue=IMPORTS, key="a")
        assert await warnings() == []
        await node.start_run(job, ["hold"], id="next", queue=IMPORTS, key=key)
        assert (await warnings())[0].endswith(": imports")
        assert (await node.show("next")).attempts == []
        await node.terminate("stuck")
        assert await warnings() == []
        assert len((await node.show("next")).attempts) == 1


@in_virtual_time
async def test_a_step_has_one_count_of_attempts():
    """Those that ask for its outcome continue the count."""
    async with virtual_node(registry) as node:
        await node.start(booking, id="b")
        await asyncio.sleep(0.1)
        await node.cancel("b")
        await asyncio.sleep(3)
        view = await node.show("b")
        assert view.attempts[0].path == "undo/load#outcome"
        assert view.standing[0].attempt == view.attempts[0].attempt > 2


@pytest.mark.long
def test_check_and_deploy_warn_of_a_misspelt_queue(tmp_path, capsys):
    """Neither fails, since the limits may be set later."""
    (file := tmp_path / "whole.rwf").write_text(TEXT)
    with BlockingNode(
        data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", trust="user", groups=1
    ) as node:
        assert main(["queues", "set", "imports", "--concurrency=1", "--node", node.node.url]) == 0
        for command in (
            ["check", "--with", f"{__name__}:registry"],
            ["deploy", "--node", node.node.url],
        ):
            assert main([*command, str(file)]) == 0
            output = capsys.readouterr().out
            assert output.count("is not declared") == output.count("did you mean `imports`?") == 1

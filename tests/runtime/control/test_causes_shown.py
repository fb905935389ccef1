"""Explanations name the true cause, on one node in virtual time."""

import asyncio

import pytest

from raftoral import Flow, Now, Registry, WorkflowFailed, activity, durable, testing
from raftoral.cli import main
from raftoral.interface.explanations import why
from tests.runtime.virtual_node import compiled, virtual_node
from tests.virtual import run


@activity("offer", idempotent=True)
async def offer(number: int) -> int:
    """Fail for the first library."""
    if number == 1:
        raise WorkflowFailed("NoCopy")
    return number


LOAN = """error NoCopy
error Late
activity offer(number: int) -> int raises NoCopy timeout 5s idempotent
workflow loan version 1 () {
  try { compute a = offer(1) } catch NoCopy { compute b = offer(2) }
  require false else Late()
}"""


def test_a_require_is_named_before_a_failure_that_was_handled():
    """The advice to amend comes before the fork, which repeats steps."""

    async def scenario():
        async with virtual_node(Registry(activities=[offer])) as node:
            await node.deploy(LOAN)
            await node.start("loan", id="r")
            text = why(await node.reaches("r", "failed"), 0).then
            assert text.startswith("The workflow's own code failed at test.rwf:6")
            assert (
                text.index("amend") < text.index("caught the failure of `a`") < text.index("fork")
            )

    run(scenario())


@pytest.mark.long
@pytest.mark.parametrize(
    "wait", ["await go timeout 14h", "sleep 14h", "race { on go { log 1 } after 14h { log 2 } }"]
)
def test_a_wait_is_counted_from_its_start(wait):
    """The run was parked for three minutes before an amendment let it reach the wait."""
    source = (
        "workflow w version 1 (j: json) {\n signal go()\n log %s\n"
        + wait.replace("{", "{\n")
        + "\n}"
    )

    async def scenario():
        async with virtual_node(Registry()) as node:
            (deployed,) = await node.deploy(source % "decode(int, j)")
            await node.start("w", "x", id="r")
            await node.reaches("r", "parked")
            await asyncio.sleep(180)
            amended_at = node.clock.wall()
            await node.amend(compiled(source.replace(" log %s\n", ""))[0], deployed.meaning_hash)
            await asyncio.sleep(8)
            view = await node.show("r")
            assert view.standing
            assert all(each.since >= amended_at for each in view.standing)
            assert "14h3m" not in str(why(view, node.clock.wall()))

    run(scenario())


class Declined(Exception):
    """An expected failure."""


@durable(raises=Declined)
def declining() -> Flow[None]:
    """Fail on purpose."""
    yield from Now()
    raise Declined


def test_raises_takes_a_single_class():
    """An activity takes that form too."""
    assert testing.run(declining).status == "failed"


def test_a_forgotten_mock_is_the_only_advice(tmp_path, monkeypatch, capsys):
    """Neither `raises` nor a verdict would help."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "loan.rwf").write_text(LOAN + '\ntest "t" for loan { expect result is none }')
    assert main(["test", "loan.rwf"]) == 1
    assert (
        "step `a` is held: UnknownActivity: no activity 'offer' here; mock it\n"
        in capsys.readouterr().out
    )

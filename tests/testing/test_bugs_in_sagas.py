"""What a saga or a branch does with the error of an expression."""

import asyncio

import pytest

from raftoral import (
    Compute,
    Registry,
    RunRef,
    Saga,
    Update,
    WorkflowFailed,
    activity,
    durable,
)
from tests import virtual
from tests.runtime.virtual_node import virtual_node

HEAD = """
record Reply { id: string }
activity post(url: string) -> string timeout 5s idempotent
workflow flow version 1 () -> string {
"""
READ = 'compute reply = post("label")\nlog decode(Reply, parse_json(reply)).id\n'
CHARGE = 'compute post("charge") compensate post("refund")\n'
UNBUILT = 'compute r = post("ship") compensate post(decode(Reply, parse_json(r)).id)\n'


def caught(body, names="BadValue", handler='return "handled"'):
    """Return a block inside a `try`."""
    return f"try {{\n{body}\n}} catch {names} {{ {handler} }}\n"


def play(code, *, cancel=False):
    """Return the view of a run once it has stopped, and the calls of its activity."""
    calls = []

    @activity("post")
    async def post(url: str) -> str:
        calls.append(url)
        return '{"id": null}'

    async def main():
        workflows = [] if isinstance(code, str) else [code, counter]
        async with virtual_node(Registry(workflows=workflows, activities=[post])) as node:
            if isinstance(code, str):
                await node.deploy(f'{HEAD}{code}\nreturn "ok"\n}}')
            await node.start("flow", id="r")
            if cancel:
                await node.reaches("r", "parked")
                await node.cancel("r")
            await asyncio.sleep(3)
            views.append(await node.show("r"))

    views = []
    virtual.run(main())
    return views[0], calls


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "refunds"),
    [
        (caught(f"saga {{\n{CHARGE}{READ}}}"), 1),
        (caught(f"saga {{\n{CHARGE}saga {{\n{CHARGE}{READ}}}\n}}", ""), 2),
        (caught(f"for i in [1] parallel {{\n{READ}}}"), 0),
        (caught(f"saga {{\n{CHARGE}for i in [1] parallel {{\n{READ}}}\n}}"), 1),
        (caught(caught(f"saga {{\n{CHARGE}{READ}}}", "OutOfRange", 'return "other"')), 1),
    ],
)
def test_an_outer_catch_gets_the_error(body, refunds):
    """The sagas in between compensate, as for any failure."""
    view, calls = play(body)
    assert (view.result, calls.count("refund")) == ("handled", refunds)


@pytest.mark.long
@pytest.mark.parametrize(
    "body",
    [
        caught(f"saga {{\n{CHARGE}{READ}}}", "OutOfRange"),
        caught("log 1 / len([1])") + f"saga {{\n{CHARGE}{READ}}}",
        caught(READ, handler=f"saga {{\n{CHARGE}{READ.replace('reply', 'again')}}}"),
        caught(f"for i in [1] parallel tolerate 1 {{\n{READ}}}"),
    ],
)
def test_an_error_that_no_catch_would_get_parks_the_run(body):
    """The `catch` names another error, has ended, is running, or is outside a group that would hide the error."""
    view, calls = play(body)
    assert (view.status, "refund" in calls) == ("parked", False)


@durable
def counter():
    """Respond to one update."""
    yield from Update("add", int, lambda amount: amount)


def in_python(kind):
    """Return a workflow whose second compensation cannot be built."""

    def steps():
        yield from Compute("charge", "post", "charge").compensate("post", "refund")
        if kind == "activity":
            step = Compute("ship", "post", "ship")
        else:
            step = RunRef("c").update("add", 1, start="counter")
        yield from step.undone_by(lambda result: Compute(None, "post", result["id"]))

    @durable
    def flow():
        try:
            yield from Saga(steps())
        except WorkflowFailed as error:
            return f"{error.name}: {error.message}"

    return flow


@pytest.mark.long
@pytest.mark.parametrize("kind", ["activity", "update", "rwf", "caught"])
def test_a_compensation_that_cannot_be_built_fails_the_saga(kind):
    """The other steps are compensated, and the run does not end as if all were."""
    saga = f"saga {{\n{CHARGE}{UNBUILT}}}"
    code = {"rwf": saga, "caught": caught(saga)}.get(kind) or in_python(kind)
    view, calls = play(code, cancel=kind != "caught")
    end = view.result or f"{view.error.name}: {view.error.message}"
    assert end.startswith("CompensationFailed")
    assert "cannot be built" in end
    assert calls.count("refund") == 1

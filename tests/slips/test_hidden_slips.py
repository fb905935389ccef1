"""Slips behind a container, a helper, a decorator, an alias or a name."""

import builtins  # noqa: F401 - an annotation names it
from decimal import Decimal
from functools import wraps
from typing import Annotated, NewType

import pytest

from raftoral import (
    RESULT,
    TIMED_OUT,
    Checkpoint,
    Compute,
    DefinitionRefused,
    Log,
    Queue,
    Registry,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
    testing,
)
from raftoral.convert.scalar_arguments import scalar_parameters, scalar_problem
from raftoral.lang.calls import activity_calls, unit_of
from raftoral.registry.app import unchecked
from raftoral.registry.child_calls import differences
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node

Grams = NewType("Grams", int)
type Weight = int | float
type Later = Undefined  # noqa: F821


def problem(function):
    """Return what is wrong with text as a function's first argument."""
    return scalar_problem(scalar_parameters(function), ["7"], {})


@pytest.mark.parametrize(
    ("kind", "is_refused"),
    [
        (int | float, True),
        (Annotated[int, "grams"] | None, True),
        (Grams, True),
        (Weight, True),
        ("builtins.int", True),
        (Later, False),
        ("Grams | None", True),
        ("Annotated[Decimal, 'kg']", True),
        (int | str, False),
        ("int | Unknown", False),
        ("list[int]", False),
        (Annotated[str, Decimal], False),
    ],
)
def test_text_for_any_spelling_of_a_number(kind, is_refused):
    """A type that may take text is not judged."""

    def weigh(amount: kind): ...

    assert bool(problem(weigh)) == is_refused


def test_each_closure_has_its_own_types():
    """They share their code."""

    def parser(kind):
        def parse(text: kind): ...

        return parse

    with pytest.raises(UsageError, match="declared as `int`"):
        Compute("a", parser(int), "7")
    Compute("b", parser(str), "7")


class Scale:
    """Its alias hides that of the module."""

    type Weight = str

    @staticmethod
    def weigh(amount: Weight):
        """Take text."""


def test_a_name_of_the_class_comes_first():
    """So does Python resolve it."""
    assert not problem(Scale.weigh)


def test_only_a_decorator_that_passes_its_arguments_on_is_looked_through():
    """Another one may supply or convert them."""

    def weigh(amount: int, unit: str = ""): ...

    @wraps(weigh)
    def timed(*args, **kwargs):
        return weigh(*args, **kwargs)

    @wraps(weigh)
    def supplying(*args, **kwargs):
        return weigh(1, *args, **kwargs)

    @wraps(weigh)
    def converting(*args, **kwargs):
        args = map(int, args)
        return weigh(*args, **kwargs)

    assert [bool(problem(each)) for each in (timed, supplying, converting)] == [True, False, False]


@activity("post", queue=Queue("letters", concurrency=2), idempotent=True)
def post(text: str) -> str:
    """Send a text."""
    return text


@activity
def recall(number: int) -> None:
    """Take a letter back."""


def error(text):
    """Send a text, under the name of a logger's method."""
    yield from Compute("post", post, text)


@durable
def shows(how: str):
    """Show a checkpoint."""
    left = yield from Checkpoint("left", 3)
    if how == "container":
        yield from Compute("post", post, f"{[left]}")
    elif how == "helper":
        yield from error(f"{left}")
    else:
        yield from Log(f"{[left]}")


@pytest.mark.parametrize("how", ["container", "helper"])
def test_a_handle_in_a_text_that_is_sent(how):
    """A log line may show it."""
    with unchecked():
        assert testing.run(shows, "log", real=True).status == "completed"
        with pytest.raises(UsageError, match="formatted as an object"):
            testing.run(shows, how, real=True)


def test_the_advice_for_a_timeout_is_no_test_for_none():
    """`TIMED_OUT` would pass that test, and be taken for a payload."""

    @durable
    def waits():
        yield from Log("late")
        return bool(TIMED_OUT)

    with unchecked(), pytest.raises(UsageError, match=r"test `is TIMED_OUT` first\. "):
        testing.run(waits, real=True)


def test_text_as_the_result_for_a_compensation():
    """The compensation would compute with it."""

    def body():
        yield from Compute("post", post, "7").compensate(recall, RESULT)
        raise WorkflowFailed("Late")

    @durable
    def regrets():
        yield from Saga(body())

    with pytest.raises(UsageError, match="`number` is declared as `int`"):
        testing.run(regrets, real=True)


def collect(found):
    """Add to a list for the caller."""
    found.append(1)


def sign(lines):
    """Add to a list for its own use."""
    lines.append("Yours")
    return "".join(lines)


def test_a_change_of_an_argument_that_the_workflow_reads(caplog):
    """It is an error only if the activity has no use for it."""

    @durable
    def collects():
        found = []
        yield from Compute("collect", collect, found)
        return len(found)

    @durable
    def signs():
        lines = []
        yield from Compute("sign", sign, lines)
        return len(lines)

    with pytest.raises(DefinitionRefused, match="change of `found`"):
        Registry(workflows=[collects])
    Registry(workflows=[signs])
    assert "change of `lines`" in caplog.text


SLOW = Queue("slow", concurrency=1)
LIMITED = """
activity post(text: string) -> string timeout 5s idempotent
workflow circular version 1 edition 2 () {
  compute post(text: "hello") limit "slow"
}
"""


def test_a_limit_that_replaces_the_queue_of_its_activity_is_a_difference():
    """That refuses a new `.rwf` version."""
    for queue, count in (("slow", 1), ("letters", 0)):
        (definition,) = compiled(LIMITED.replace("slow", queue))
        (call,) = activity_calls(unit_of(definition.ir))
        assert len(differences(call, Registry.of(post))) == count


@durable
def slowly():
    """Call an activity by name in another queue."""
    yield from Compute("post", "post", "hi").queue(
        SLOW
    )  # raftoral: allow RPY38 because it is stricter


@run
async def test_an_accepted_step_runs_in_another_queue_than_that_of_its_activity():
    """A comment accepts it, or its `.rwf` version is deployed."""
    async with virtual_node(Registry.of(post, slowly, SLOW)) as node:
        await node.run(slowly)
        await node.deploy(
            LIMITED.replace(
                "idempotent", "idempotent # raftoral: allow RWF0708 because it is stricter"
            )
        )
        await node.run("circular")

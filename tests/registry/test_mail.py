"""What a Python workflow takes is read from its code, and what does not fit is refused."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any, List, Literal, cast  # noqa: UP035

import pytest

from raftoral import (
    Compute,
    Flow,
    ForEach,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Update,
    durable,
)
from raftoral.errors import InvalidInput, UsageError
from raftoral.registry.definition import python_definition
from raftoral.registry.loader import Loader
from raftoral.replay.effects import Workflow
from raftoral.replay.history import RunStarted, SignalReceived, UpdateAnswered, decode
from raftoral.replay.rules import rules_of
from raftoral.testing.histories import load, select_code
from tests.golden import flows
from tests.golden.scenarios import FOLDER
from tests.registry import approvals

if TYPE_CHECKING:
    from raftoral import Effect


def waits(step: Effect[Any]) -> Flow[Any]:
    """Yield what the caller made."""
    return (yield from step)


def registered() -> Registry:
    """Return workflows that take signals, registered before the type `Late` is there."""

    @durable
    def plain() -> Flow[None]:
        yield from approvals.approval()
        yield from ReceiveSignal("late", Late)
        yield from ReceiveSignal("level", approvals.Level)
        yield from Race("race", ReceiveSignal("either", int | str), Sleep("1s"))
        yield from Parallel("all", a=Saga(ReceiveSignal("pause", timedelta)), b=Sleep("1s"))
        yield from ForEach("each", [1, 2], lambda _: ReceiveSignal("many", list[int | None]))
        yield from Update("add", kind=int)

    @durable
    def computed(name: str) -> Flow[None]:
        yield from ReceiveSignal("typed", int)
        yield from ReceiveSignal(f"approve-{name}", approvals.Approval)

    @durable
    def handed(count: int) -> Flow[None]:
        steps = [approvals.approval] * count
        yield from waits(Compute("none", print))
        yield from Parallel("all", *(step() for step in steps))

    @durable(signals={"approve-1": approvals.Approval}, updates={})
    def said(name: str) -> Flow[None]:
        yield from ReceiveSignal("typed", int)
        yield from ReceiveSignal(f"approve-{name}", Any)

    def receive(name: str) -> Flow[int]:
        return (yield from ReceiveSignal(name, int))

    @durable
    def formatted(n: int) -> Flow[None]:
        name = f"a-{n}"
        yield from receive(name)
        yield from ReceiveSignal(f"{n}-b", str)
        yield from ReceiveSignal(f"a-{n}-note", str)
        yield from ReceiveSignal("sum[" + str(n) + "]", int)
        yield from ReceiveSignal("%02d%%" % n, int)  # noqa: UP031
        yield from ReceiveSignal("x{}".format(n), int)  # noqa: UP032
        yield from Update(f"u:{n}", int)

    registry = Registry(workflows=[plain, computed, handed, said, formatted])

    class Late(approvals.Approval):
        """A type that is there later than the workflow."""

    return registry


REGISTRY = registered()
ANN = {"by": "ann", "level": "high"}


def checked(place: str, payload: object) -> object:
    """Return the payload as it is stored, for example for ``plain signal approve``."""
    name, noun, mailbox = place.split()
    definition = python_definition(REGISTRY.workflows[name, 1])
    return Loader(REGISTRY).checked_mail(definition, noun, mailbox, payload)


@pytest.mark.parametrize(
    ("place", "payload", "stored"),
    [
        ("plain signal approve", ANN, ANN),
        ("plain signal approve", approvals.Approval("ann", approvals.Level.HIGH), ANN),
        ("plain signal either", 1, 1),
        ("plain signal either", "1s", "1s"),
        ("plain signal pause", "1m30s", timedelta(seconds=90)),
        ("plain signal many", (1, None), [1, None]),
        ("computed signal approve-1", ANN, ANN),
        ("formatted signal a-1-b", 1, 1),
        ("formatted signal a-1-note", "1", "1"),
        ("formatted signal a-1-note", 1, 1),
        ("formatted signal a-1-b", "1", "1"),
        ("handed signal any", 1, 1),
        ("handed update any", 1, 1),
    ],
)
def test_what_fits_is_stored_plain(place: str, payload: object, stored: object) -> None:
    """Where the code is handed its steps, any name is accepted."""
    assert checked(place, payload) == stored


def test_a_name_that_no_computed_one_can_be_is_refused() -> None:
    """The message lists what the source shows of those names."""
    with pytest.raises(InvalidInput, match=r"takes no signal other; it takes \*-b, "):
        checked("formatted signal other", "whatever")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("place", "payload", "message"),
    [
        ("plain signal approve", {"level": "low"}, "missing required field `by`"),
        ("plain signal approve", "ann", r"plain takes Approval\(by: str, level: Level\)"),
        (
            "plain signal approve",
            {"by": "ann", "level": "top"},
            "level: expected 'low' or 'high', not 'top'",
        ),
        ("plain signal late", {"by": 1}, r"takes Late\(by: str, level: Level\)"),
        ("plain signal level", "top", r"takes Level\('low', 'high'\)"),
        ("plain signal either", None, r"takes int \| str"),
        ("plain signal pause", "soon", "duration such as '1h30m', not 'soon'; .*takes timedelta"),
        ("plain signal many", [1, "2"], r"takes list\[int \| None\]"),
        ("plain signal aprove", ANN, "takes no signal aprove; did you mean approve"),
        ("plain signal add", 1, "takes no signal add; it takes late, level, "),
        ("plain update add", "1", "update add: Expected `int`, got `str`; .* takes int"),
        ("plain update approve", ANN, "takes no update approve; it takes add"),
        ("computed signal typed", "1", "takes int"),
        ("formatted signal a-1-note", [5], "takes int or str"),
        ("computed signal approve-1", "whatever", "takes Approval"),
        *(
            (f"formatted {place}", "1", "takes int")
            for place in ("signal a-1", "signal sum[1]", "signal 07%", "signal x1", "update u:1")
        ),
        ("computed update any", 1, "takes no update any; it takes none"),
        ("said signal typed", "1", "takes int"),
        ("said signal approve-1", 1, "takes Approval"),
        ("said signal approve-2", ANN, "did you mean approve-1"),
        ("said update any", 1, "takes no update any"),
    ],
)
def test_what_does_not_fit_is_refused(place: str, payload: object, message: str) -> None:
    """The message has what was expected; names and types are those that the code has or declares."""
    with pytest.raises(InvalidInput, match=message):
        checked(place, payload)


def test_what_was_taken_fits() -> None:
    """Every signal and update in the stored histories is one that its workflow is known to take."""
    taken = 0
    for path in FOLDER.glob("*.rhx"):
        view = load(path)
        found = select_code(view, flows.registry)
        definition = python_definition(found) if isinstance(found, Workflow) else found
        for event in map(decode, view.events):
            if isinstance(event, SignalReceived | UpdateAnswered):
                noun = "signal" if isinstance(event, SignalReceived) else "update"
                name = event.path.rpartition("/")[2].partition("#")[0]
                loader = Loader(flows.registry)
                rules = rules_of(cast("RunStarted", decode(view.events[0])).rules)
                assert (
                    loader.checked_mail(definition, noun, name, event.value, rules) == event.value
                )
                taken += 1
    assert taken > 5


def test_one_signal_has_one_type_unless_their_union_is_declared() -> None:
    """An early signal would meet the wrong wait."""

    def form() -> Flow[None]:
        yield from ReceiveSignal("form", str)
        yield from ReceiveSignal("form", int)

    with pytest.raises(UsageError, match="`form` as str and as int"):
        Registry(workflows=[durable(form)])
    Registry(workflows=[durable(signals={"form": str | int})(form)])


def test_the_advice_for_two_types_keeps_computed_names() -> None:
    """A declaration would refuse them."""

    def form(n: int) -> Flow[None]:
        yield from ReceiveSignal("form", str)
        yield from ReceiveSignal("form", int)
        yield from ReceiveSignal(f"page-{n}", int)

    with pytest.raises(UsageError, match=r"let each wait receive `str \| int`$"):
        Registry(workflows=[durable(form)])


type Answer = Literal["yes", "no"]
type Tree = list[Tree] | int


def test_two_spellings_of_a_type_are_one_type() -> None:
    """Either wait can read what the other can."""

    def form() -> Flow[None]:
        yield from ReceiveSignal("form", dict)
        yield from ReceiveSignal("form", dict[str, Any])
        yield from ReceiveSignal("rows", list)
        yield from ReceiveSignal("rows", list[Any])
        yield from ReceiveSignal("answers", list[Answer])
        yield from ReceiveSignal("answers", List[Literal["no"] | Literal["yes"]])  # noqa: UP006
        yield from ReceiveSignal("count", int | None)
        yield from ReceiveSignal("count", Annotated[int, "pieces"] | None)
        yield from ReceiveSignal("tree", Tree)
        yield from ReceiveSignal("tree", Annotated[Tree, "nested"])

    Registry(workflows=[durable(form)])

"""The arguments of an activity that is called by name, and of annotated aliases."""

from datetime import date
from typing import Annotated

import pydantic
import pytest

from raftoral import (
    BlockingNode,
    Compute,
    ContinueAsNew,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.convert.arguments import arguments_by_name
from raftoral.convert.exact import EXACT_VALUES, _warn_unconverted
from raftoral.errors import InvalidInput, RunHeld, UsageError
from raftoral.registry.python import PythonBody
from raftoral.replay.calls.packing import result_bytes
from raftoral.replay.rules import RELEASE_0_5
from raftoral.testing import World, run

DAY = "2030-05-06"


@durable
def twice(name: str, given):
    """Call an activity by name, two times."""
    yield from Compute(None, name, given)
    return (yield from Compute(None, name, given))


def called(function, given, own=None, shared=None):
    """Return the result of a call by name, with the options of the activity and of the registry."""
    activities = [activity("diary.add", arguments=own)(function)]
    registry = Registry(workflows=[twice], activities=activities, arguments=shared)
    return run(twice, "diary.add", given, real=True, registry=registry).result


def shown(day: date) -> str:
    """Work with either form."""
    return repr(day)


@pytest.mark.parametrize(
    ("own", "shared", "given", "expected"),
    [
        (None, None, DAY, date(2030, 5, 6)),
        (None, "plain", DAY, DAY),
        ("plain", "converted", "soon", "soon"),
        ("converted", "plain", DAY, date(2030, 5, 6)),
    ],
)
def test_a_call_by_name_is_converted_unless_plain_data_is_asked_for(own, shared, given, expected):
    """The activity's option comes before the registry's."""
    assert called(shown, given, own, shared) == repr(expected)


def test_the_source_of_an_activity_does_not_decide():
    """This function looks as if it wanted text."""

    def add(day: date) -> bool:
        return day == DAY

    assert called(add, DAY) is False


def test_invalid_data_holds_the_step():
    """The function is not called."""

    def year(day: date) -> int:
        return day.year

    def pages(count: pydantic.PositiveInt) -> int:
        return count

    for case in (year, "soon"), (pages, -1), (shown, "soon", "converted"):
        with pytest.raises(RunHeld, match="InvalidInput"):
            called(*case)


def test_an_unknown_form_is_refused():
    """On a registry and on an activity."""
    for options in ("raw", None), (None, True):
        with pytest.raises(UsageError, match='"converted" or "plain"'):
            called(shown, DAY, *options)


@pytest.mark.long
@pytest.mark.processes
def test_a_node_passes_the_stated_form_to_threads_and_processes():
    """The registry's default reaches both."""
    activities = [
        activity(f"{form}.{process}", process=process, arguments=form)(shown)
        for form in (None, "converted")
        for process in (False, True)
    ]
    registry = Registry(workflows=[twice], activities=activities, arguments="plain")
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        results = [node.run(twice, each.name, DAY) for each in activities]
    assert results == [repr(DAY)] * 2 + [repr(date(2030, 5, 6))] * 2


# ------------------------------------------------------------------ converting aliases
Grams = Annotated[int, pydantic.Field(gt=0), pydantic.AfterValidator(lambda kilos: kilos * 1000)]


class Parcel(pydantic.BaseModel):
    """Where the alias converts."""

    weight: Grams


def weigh(weight: Grams) -> int:
    """Return a converted value."""
    return weight


def scales() -> Grams:
    """Declare the alias as a result."""


@durable
def carry(weight: Grams, legs: int):
    """Pass a converted value to an activity and to the next generations."""
    if legs:
        yield from ContinueAsNew((yield from Compute("weigh", weigh, weight)), legs - 1)
    return weight


@durable
def post(parcel: Parcel):
    """Add a signal to a converted value."""
    extra = yield from ReceiveSignal("extra", Grams)
    return extra + (yield from Compute("weigh", weigh, parcel.weight))


def test_an_alias_that_would_convert_twice_is_refused_outside_of_a_model():
    """That holds for an input, a signal and a result."""
    world = World(Registry(workflows=[post, carry]), real=True)
    with pytest.raises(InvalidInput, match="move it to a field of a model"):
        world.start(carry, 2, 0)
    with pytest.raises(InvalidInput, match="move it to a field of a model"):
        EXACT_VALUES.read_message(30, Grams)
    with pytest.raises(WorkflowFailed, match="move it to a field of a model"):
        result_bytes("weigh", scales, 2)


@pytest.mark.usefixtures("earlier_rules")
def test_an_earlier_run_converts_an_alias_only_in_a_model(caplog):
    """Elsewhere the value is passed as it is, with one warning, and its limits still hold."""
    _warn_unconverted.cache_clear()
    world = World(Registry(workflows=[post, carry]), real=True)
    posted = world.start(post, Parcel(weight=2))
    world.signal(posted, "extra", 30)
    world.run()
    assert world.result(posted) == 2030
    assert caplog.text.count("a message is passed unconverted") == 1
    with pytest.raises(InvalidInput, match="greater than 0"):
        world.start(carry, -1, 0)


def test_a_run_that_0_5_parked_at_an_alias_continues():
    """A run that may have caught the refusal replays it."""

    def catching():
        try:
            yield
        except InvalidInput:
            yield

    def new_input(generator):
        next(generator)
        return PythonBody(generator, carry, False, RELEASE_0_5).new_input([2000, 0])

    assert new_input(each for each in "a") == {"weight": 2000, "legs": 0}
    with pytest.raises(InvalidInput, match="its own output"):
        new_input(catching())


def test_text_for_a_number_is_refused_by_name():
    """A parameter that declares text too gets it, and so does an activity that takes plain data."""

    def pack(count: int, *, fragile: bool = False, label: int | str = 0): ...

    for args, kwargs in ((["3"], {}), ([3], {"fragile": "false"})):
        with pytest.raises(InvalidInput, match="gets a `str`"):
            arguments_by_name(pack, args, kwargs, "converted")
        assert arguments_by_name(pack, args, kwargs, "plain") == ((*args,), kwargs)
    assert arguments_by_name(pack, [3], {"label": "7"}, "converted") == ((3,), {"label": "7"})

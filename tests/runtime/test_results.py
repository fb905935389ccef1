"""How a caller gets a result: by its annotation, through a handle, and within a time limit."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from typing import TypedDict

import pytest

from raftoral import (
    BlockingNode,
    Client,
    Effect,
    Flow,
    InvalidInput,
    Money,
    ReceiveSignal,
    Registry,
    RunParked,
    UsageError,
    durable,
)
from raftoral.advice import slips


@dataclass
class Receipt:
    """A record."""

    id: str


class Row(TypedDict):
    """Plain data."""

    id: str


Plan = Enum("Plan", ["PRO"])


def returning(name, annotation, value=None):
    """Return a workflow with a return annotation and a result."""

    def function():
        yield from ()
        return value

    function.__annotations__["return"] = annotation
    return durable(name)(function)


@durable
def checkout() -> Flow[Receipt]:
    """Wait for the receipt's id."""
    return Receipt((yield from ReceiveSignal("paid", str)))


@pytest.fixture(scope="module")
def node():
    """A node that deploys whatever is started."""
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user"}
    with BlockingNode(
        Registry.of(checkout), data=":memory:", groups=1, dev=True, **options
    ) as started:
        yield started


PLAIN = [
    (list[str], ["Ann"], ["Ann"]),
    (dict[str, int], {"Ann": 1}, {"Ann": 1}),
    (str | None, "Ann", "Ann"),
    (int | str | None, "Ann", "Ann"),
    (int | Plan | None, 3, 3),
    (tuple[int, ...], (1, 2), (1, 2)),
    (Iterator[Effect], "Ann", "Ann"),
    (Iterator[Receipt], {"id": "r"}, {"id": "r"}),
]


@pytest.mark.long
@pytest.mark.parametrize("case", range(len(PLAIN)))
def test_a_plain_annotation_makes_no_result_unreadable(node, case):
    """Only `Flow` declares a result."""
    annotation, returned, expected = PLAIN[case]
    assert node.run(returning(f"plain-{case}", annotation, returned), timeout="30s") == expected


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("annotation", "form"),
    [
        (Receipt, "Flow[Receipt]"),
        (list[Receipt], "Flow[list[Receipt]]"),
        (Plan | None, "Flow[Plan | None]"),
        (tuple[int, int, str], "Flow[tuple[int, int, str]]"),
        *(
            (each, "")
            for each in (str, None, Row, Money, list[str], Iterator[Effect], Flow[Receipt])
        ),
    ],
)
def test_an_annotation_that_would_fail_the_run_draws_a_warning(annotation, form):
    """It comes when a node starts, before any work."""
    with slips.capture() as found:
        Registry.of(returning("flow", annotation)).check_types()
    assert [f"write `-> {form}`" in each.message for each in found] == [True] * bool(form)


@pytest.mark.long
def test_the_refusal_of_an_undeclared_result_names_flow(node):
    """The run is parked until the annotation is corrected."""
    with slips.capture(), pytest.raises(RunParked, match=r"-> Flow\[Receipt\]"):
        node.run(returning("undeclared", Receipt, Receipt("r")))


@pytest.mark.long
def test_a_handle_reaches_an_existing_run(node):
    """The workflow gives the result its type, on a node and on a client."""
    node.start(checkout, id="c-1")
    with Client(node.url) as client:
        for limit in ("10ms", timedelta(milliseconds=10)):
            with pytest.raises(TimeoutError, match=r"within 0\.01 s"):
                client.handle(checkout, "c-1").result(limit)
        client.handle(checkout, "c-1").signal("paid", "r-1")
        for caller in (node, client):
            assert caller.handle(checkout, "c-1").result("30s") == Receipt("r-1")
            assert caller.handle("checkout", "c-1").result() == {"id": "r-1"}
        assert client.run(checkout, id="c-1", timeout="30s") == Receipt("r-1")
    with pytest.raises(InvalidInput, match="id must be"):
        node.handle("c-1", checkout)


@pytest.mark.long
def test_a_start_of_a_namesake_is_refused():
    """Both come from one line of one file."""
    first, second = (returning("twin", str, each) for each in ("first", "second"))
    with BlockingNode(Registry.of(first), data=":memory:", groups=1, listen="127.0.0.1:0") as node:
        assert node.run(first) == "first"
        with pytest.raises(UsageError, match="same name"):
            node.run(second)

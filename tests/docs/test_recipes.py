"""The recipes at the top of the guide to errors do what its table says, and the first week stays short."""

import re
import runpy

import httpx
import pytest

from raftoral import Compute, Flow, Registry, workflow
from raftoral.testing import InTurn, Takes, World
from tests.docs.check import ROOT, blocks_of

PAGE = ROOT / "docs/write/errors.md"
REQUEST = httpx.Request("POST", "http://provider.invalid")
ACTIVITIES = {"pay": "pay", "mail": "mail", "days": "delivery_days", "cheque": "print_cheque"}
RESULTS = {"pay": "p-1", "mail": None, "delivery_days": 2, "print_cheque": None}


def _status(code):
    response = httpx.Response(code, request=REQUEST)
    return httpx.HTTPStatusError(str(code), request=REQUEST, response=response)


ERRORS = {
    "refused connection": lambda: httpx.ConnectError("refused", request=REQUEST),
    "HTTP 429": lambda: _status(429),
    "HTTP 503": lambda: _status(503),
    "timeout": lambda: httpx.ReadTimeout("no response", request=REQUEST),
}


def _cells():
    table = PAGE.read_text().partition("| the step |")[2].partition("\n\n")[0].splitlines()
    troubles = table[0].strip(" |").split(" | ")
    for row in table[2:]:
        steps, *outcomes = row.strip(" |").split(" | ")
        for step in re.findall(r"`(\w+)`", steps) or ["plain"]:
            yield from ((step, *each) for each in zip(troubles, outcomes, strict=True))


@workflow("plain", version=1, since=1, edition=2)
def plain(order: str) -> Flow[int]:
    """Read without a declaration."""
    return (yield from Compute("plain", "delivery_days", order))


@pytest.fixture(scope="module")
def registry(tmp_path_factory):
    """Return the workflow of the recipes, and the one without a declaration."""
    file = tmp_path_factory.mktemp("recipes") / "recipes.py"
    file.write_text(blocks_of(PAGE)[0].text)
    names = runpy.run_path(str(file))
    return Registry(workflows=[names["sale"], plain], activities=[names[each] for each in RESULTS])


@pytest.mark.sampled
@pytest.mark.parametrize(("step", "trouble", "expected"), [*_cells()])
def test_a_recipe_meets_trouble(registry, step, trouble, expected):
    """The step's first attempt fails, or its node is killed during that attempt."""
    name = ACTIVITIES.get(step, "delivery_days")
    first = ERRORS[trouble]() if trouble in ERRORS else Takes("10s", RESULTS[name])
    world = World(registry, mocks=RESULTS | {name: InTurn(first, RESULTS[name])})
    world.start("plain" if step == "plain" else "sale", ["o-1"])
    if trouble not in ERRORS:
        world.at("5s", world.crash)
    world.run()
    attempts = sum(called == name for called, _ in world.attempts_made)
    if expected == "held":
        assert ([each.path for each in world.holds()], attempts) == ([step], 1)
    else:
        assert (world.result(), attempts) == {"retried": (2, 2), "fallback": (7, 1)}[expected]
    world.close()


def test_the_first_week_has_at_most_8_000_words():
    """Code counts too. To make room, move rules to the reference."""
    section = (
        (ROOT / "docs/README.md")
        .read_text()
        .partition("## The first week\n")[2]
        .partition("## ")[0]
    )
    pages = re.findall(r"(?m)^\d+\. .*\]\((.*?)\)", section)
    assert len(pages) > 5
    assert not [each for each in pages if "reference/" in each]
    assert sum(len((ROOT / "docs" / each).read_text().split()) for each in pages) <= 8_000

"""The `lazy import` of Python 3.15 changes nothing about what is registered, checked or refused."""

import sys
from importlib import import_module
from textwrap import dedent

import pytest

from raftoral import InvalidInput, Registry, UsageError
from raftoral.registry.apps import load_app
from raftoral.registry.guard import guard_function
from raftoral.registry.refusals import NotRepeatable
from raftoral.replay.rules import CURRENT

needs_lazy = pytest.mark.skipif(
    sys.version_info < (3, 15), reason="`lazy import` needs Python 3.15"
)

FILES = {
    "harbour/__init__.py": "",
    "harbour/crews.py": """
        from dataclasses import dataclass
        from raftoral import *

        Tons = int

        @dataclass
        class Pilot:
            licence: int

        @activity
        def weigh(tons: int) -> int:
            return tons

        @durable
        def moor():
            yield from Compute("weigh", weigh, 1)

        def board():
            return (yield from ReceiveSignal("pilot", Pilot))
    """,
    "harbour/north/__init__.py": "",
    "harbour/north/quay.py": "from harbour.crews import Pilot, board, moor",
    "harbour/gangways.py": """
        {lazy}from harbour import crews

        class Gangway:
            def lower(self):
                return (yield from crews.board())
    """,
}


@pytest.fixture(params=["", pytest.param("lazy ", marks=needs_lazy)], ids=["ordinary", "lazy"])
def lazy(request):
    """Return the keyword in front of each import under test."""
    return request.param


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports the module `voyages`, beside the package `harbour`."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "harbour/north").mkdir(parents=True)

    def load(imports, text="", lazy="lazy ", **others):
        files = FILES | {f"{name}.py": each for name, each in others.items()}
        for name, each in files.items():
            (tmp_path / name).write_text(dedent(each).replace("{lazy}", lazy))
        (tmp_path / "voyages.py").write_text(
            f"from raftoral import *\n{lazy}{imports}\n{dedent(text)}"
        )
        return import_module("voyages")

    yield load
    for name in [*sys.modules]:
        if name.partition(".")[0] in ("harbour", "voyages", "office"):
            del sys.modules[name]


def voyage(body):
    """Return the source of a workflow with one statement."""
    return f"@durable\ndef voyage():\n    {body}\n"


FORMS = [
    ("from harbour.crews import {}", "{}"),
    ("from harbour import crews", "crews.{}"),
    ("import harbour.crews", "harbour.crews.{}"),
    ("import harbour.crews as crews", "crews.{}"),
    ("import harbour.north.quay", "harbour.north.quay.{}"),
]


@pytest.mark.parametrize(("imports", "name"), FORMS)
def test_a_child_and_its_activity_are_registered(load, lazy, imports, name):
    """Otherwise the child would park, and its parent would wait."""
    call = f'yield from CallWorkflow("moor", {name.format("moor")})'
    registry = Registry.of(load(imports.format("moor"), voyage(call), lazy).voyage)
    assert ({name for name, _ in registry.workflows}, [*registry.activities]) == (
        {"voyage", "moor"},
        ["weigh"],
    )


@pytest.mark.parametrize(
    ("imports", "wait"),
    [
        *(
            (each.format("Pilot"), f'ReceiveSignal("pilot", {name.format("Pilot")})')
            for each, name in FORMS
        ),
        *((each.format("board"), f"{name.format('board')}()") for each, name in FORMS),
        ("from harbour.gangways import Gangway", "Gangway().lower()"),
    ],
)
def test_a_signal_is_checked_against_its_type(load, lazy, imports, wait):
    """The type may be behind a helper or a method. A wrong payload is refused, and a right one is accepted."""
    module = load(imports, voyage(f"return (yield from {wait}).licence"), lazy)
    mailboxes = Registry(workflows=[module.voyage]).mailboxes["voyage", 1]
    assert [each.__name__ for each in mailboxes.types()] == ["Pilot"]
    with pytest.raises(InvalidInput, match="licence"):
        mailboxes.validate("signal", "pilot", {"licence": "none"}, CURRENT.values, None)
    assert mailboxes.validate("signal", "pilot", {"licence": 7}, CURRENT.values, None)


@pytest.mark.parametrize(
    "find", [Registry.of, lambda module: load_app(module.__file__)], ids=["of", "app"]
)
def test_a_module_stands_for_what_it_imports(load, lazy, find):
    """No code uses these names."""
    registry = find(load("from harbour.crews import moor, weigh", lazy=lazy))
    assert ([*registry.workflows], [*registry.activities]) == ([("moor", 1)], ["weigh"])


@pytest.mark.parametrize(
    ("imports", "call"), [("import random", "random.random"), ("from uuid import uuid4", "uuid4")]
)
def test_the_guard_refuses_what_is_random(load, lazy, imports, call):
    """It needs no registry for that."""
    module = load(imports, voyage(f"yield {call}()"), lazy)
    with pytest.raises(NotRepeatable, match="RPY15"):
        next(guard_function(module.voyage.function)())


def test_a_written_annotation_still_refuses_text_for_a_number(load, lazy):
    """Its alias is imported."""
    module = load("from harbour.crews import Tons", '@activity\ndef lift(tons: "Tons"): ...', lazy)
    assert module.lift._scalars == import_module("harbour.crews").weigh._scalars != []


@needs_lazy
def test_what_no_workflow_needs_stays_lazy_and_may_be_missing(load):
    """An activity imports its library at its first call."""
    text = "lazy from no_such_library import extra\n@activity\ndef lift(): return harbour, extra\n"
    assert [*Registry.of(load("import harbour", text)).activities] == ["lift"]
    assert "harbour" not in sys.modules


@needs_lazy
def test_a_cycle_that_hides_a_child_is_refused(load):
    """The same cycle is harmless while no workflow uses the name."""
    office = (
        "from raftoral import *\nfrom voyages import registry\n@durable\ndef clear(): yield from ()"
    )
    build = "registry = Registry.of(__name__)"
    with pytest.raises(UsageError, match=r"`clear`, whose lazy import needs the module voyages"):
        load(
            "from office import clear",
            voyage('yield from CallWorkflow("c", clear)') + build,
            office=office,
        )
    module = load("from office import clear", voyage("yield from Now()") + build, office=office)
    assert [*module.registry.workflows] == [("voyage", 1)]

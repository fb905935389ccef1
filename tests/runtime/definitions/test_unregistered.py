"""What a starting node says of renamed functions, and of those that its workflows name but its registry lacks."""

from types import SimpleNamespace
from typing import Annotated, Literal

import pytest

from raftoral import Registry, UsageError, durable
from raftoral.registry.apps import load_app, load_file
from raftoral.registry.unregistered import TABLE_ITEMS_MAX, Unregistered, refuse_namesake
from tests.runtime.definitions.editing import UNNAMED, WITH_TOUR, Hotel, write_app
from tests.runtime.executors import run

OMITTED = {"activities=[quote, book, free]": "activities=[quote, free]"}
UNDECORATED = OMITTED | {'@activity("book")\n': ""}
OTHER_TYPE = {"book(what: str) -> str": "book(what: str) -> int"}


def release(folder, *edits):
    """Like `Hotel.code`, but each module has the same name, which is a part of the code's digest."""
    file = write_app(folder, *edits)
    (own := file.with_suffix("")).mkdir()
    return load_app(str(file.rename(own / "stay.py")))


@pytest.mark.long
@pytest.mark.parametrize("omission", [OMITTED, UNDECORATED])
@run
async def test_the_types_of_an_omitted_activity_are_checked(tmp_path, caplog, omission):
    """Earlier releases started on such code, so the node only warns."""
    async with Hotel(tmp_path) as hotel:
        await hotel.add(0, registry=(first := release(tmp_path, omission)))
        await hotel.node().start("stay", "Ann", id="booked")
        await hotel.send("booked", "ask", "accept")
        assert not await hotel.parked()
        assert ("the registry omits book" in caplog.text) == (omission is OMITTED)
        caplog.clear()
        assert not await hotel.restart(first)
        assert "the registry" not in caplog.text
        assert not await hotel.restart(release(tmp_path, omission, OTHER_TYPE))
        assert "these runs will park" in caplog.text
        assert "run booked would not continue" in caplog.text


@pytest.mark.long
@run
async def test_a_renamed_function_is_told_to_keep_its_name(tmp_path):
    """That is enough, for a workflow and for an activity."""
    renamed = {"def stay(": "def visit("}
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, UNNAMED, runs={"quoted": 1})
        refusal = await hotel.restart(hotel.code(UNNAMED, renamed))
        assert 'pass the old name "stay" to the decorator' in refusal
        refusal = await hotel.restart(
            hotel.code(UNNAMED, {'@activity("quote")': '@activity("offer")'})
        )
        assert 'pass the old name "quote" to the decorator' in refusal
        assert not await hotel.restart(
            hotel.code(UNNAMED, renamed, {"@durable": '@durable("stay")'})
        )
        assert not await hotel.parked()


@pytest.mark.long
@run
async def test_only_the_release_that_drops_a_name_warns(tmp_path, caplog):
    """Without live runs nothing refuses it, but callers may still use the name."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, WITH_TOUR, runs={})
        for edit in ({}, {"retry(9": "retry(12"}):
            assert not await hotel.restart(hotel.code(edit))
            assert caplog.text.count("this release has no workflow tour") == 1


@pytest.mark.long
@run
async def test_a_child_with_a_registered_namesake_is_refused(tmp_path):
    """The registered function would run in its place."""
    calls_namesake = {
        "from raftoral import (": "from raftoral import (CallWorkflow,",
        "# accepted": 'yield from CallWorkflow("tour", other)',
        "def booking": '@durable("tour")\ndef other():\n    yield from ()\n\ndef booking',
    }
    async with Hotel(tmp_path) as hotel:
        with pytest.raises(UsageError, match=r"workflow tour: .* same name"):
            await hotel.open(1, WITH_TOUR, calls_namesake, runs={})


def test_a_namesake_is_another_function_of_the_program(tmp_path):
    """The products of a factory have one place. So have the copies from a second import, which are no namesakes."""
    (file := tmp_path / "factory.py").write_text(
        "def make():\n    def job():\n        yield from ()\n    return job\n"
    )
    module, again = load_file(file), load_file(file)
    registered = durable(module.make())
    registry = Registry.of(registered)
    with pytest.raises(UsageError, match="same name"):
        refuse_namesake(registry, durable(module.make()))
    for function in (again.make(), registered.function):
        refuse_namesake(registry, durable(function))


def unregistered_in(*tables):
    """Return what a start finds in the tables that a workflow names."""

    @durable
    def job():
        yield from tables

    return Unregistered(SimpleNamespace(declared_workflows=lambda: [job], activities={}))


def returning(annotation):
    """Return a plain function, which may be an activity."""

    def fee() -> annotation: ...

    return fee


def test_a_start_does_not_read_large_data():
    """A small table beside it is still read."""
    near, far = returning(int), returning(int)
    found = unregistered_in([0.5] * TABLE_ITEMS_MAX + [far], {"fee": near})
    assert [function for _, function in found.functions] == [near]


def test_annotations_are_told_apart_without_calling_application_code():
    """A lazy text of Django raises before the settings are loaded."""
    calls = []

    class Lazy:
        def __repr__(self):
            calls.append("repr")
            return "lazy"

    kinds = [int, "Row", list[int], list[str], int | None, Literal[1], Literal[2], Lazy()]
    kinds += [Annotated[int, Lazy()], Annotated[str, [Lazy()]]]
    digests = {unregistered_in(returning(each)).types_digest() for each in kinds * 2}
    assert (len(digests), calls) == (len(kinds), [])

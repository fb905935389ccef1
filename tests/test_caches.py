"""No cache keeps a function, an object or a class of the application alive, and none resolves a callable twice."""

import dataclasses
import enum
import functools
import gc
import typing
import weakref
from typing import Annotated, NamedTuple, NewType, TypedDict

import attrs
import msgspec
import pydantic
import pytest

from raftoral import BlockingNode, Compute, Registry, activity, caches, durable, remember
from raftoral.convert import EXACT_VALUES, fast, field_digests, hints_of, result_type
from raftoral.convert.validators import checked_annotations
from raftoral.registry.calls import why_arguments_mismatch
from tests.waiting import until


class Document:
    """What a callable holds."""

    def count(self) -> int:
        """Be a method."""
        return 3

    __call__ = count


@dataclasses.dataclass(slots=True)
class Slotted:
    """A callable that allows neither a weak reference nor a hash."""

    document: Document

    def __call__(self) -> int:
        """Be a method too."""
        return 3


def closure(document):
    """Return a function that holds ``document``."""

    def count() -> int:
        return document.count()

    return count


def wrapper(document):
    """Return a closure with the name and the annotations of a function of this module."""
    return functools.wraps(Document.count)(lambda: document.count())


def returning(make_class):
    """Return a maker of functions whose result is of a new class, which refers back to the function."""

    def make(document):
        kind, value = make_class()

        def function():
            return value

        function.__annotations__["return"] = kind
        (typing.get_args(kind) or [kind])[0].held = staticmethod(lambda: (document, function))
        return function

    return make


def with_value(kind):
    """Return a class with the field ``pages``, and an object of it."""
    return kind, kind(pages=3)


def new_dataclass():
    """Return a class that no module has."""
    return dataclasses.make_dataclass("Pages", [("pages", int)])


def list_of_records():
    """Return a generic alias of a new class, and a value."""
    kind = new_dataclass()
    return list[kind], [kind(3)] * 100


def new_struct():
    """Return a new struct, and an object with a list. The collector does not see one that has only scalars."""
    kind = msgspec.defstruct("Pages", [("pages", list)])
    return kind, kind([3])


def new_enum():
    """Return a new enum, and its member."""
    kind = enum.Enum("Size", {"SMALL": 3})
    return kind, kind.SMALL


CALLABLES = {
    "closure": closure,
    "wrapper": wrapper,
    "lambda": lambda document: lambda: document.count(),
    "partial": lambda document: functools.partial(Document.count, document),
    "method": lambda document: document.count,
    "object": lambda document: document,
    "slotted": Slotted,
    "method of slotted": lambda document: Slotted(document).__call__,
    "built-in method": lambda document: [document].__len__,
    "dataclass": returning(lambda: with_value(new_dataclass())),
    "model": returning(lambda: with_value(pydantic.create_model("Pages", pages=(int, ...)))),
    "attrs": returning(lambda: with_value(attrs.make_class("Pages", ["pages"]))),
    "struct": returning(new_struct),
    "named tuple": returning(lambda: with_value(NamedTuple("Pages", [("pages", int)]))),
    "typed dict": returning(lambda: with_value(TypedDict("Pages", {"pages": int}))),
    "list": returning(list_of_records),
    "enum": returning(new_enum),
}
alive = weakref.WeakValueDictionary()


@activity(idempotent=True)
def read(name: str) -> None:
    """Remember the result of a new callable."""
    alive[name] = document = Document()
    remember("pages", CALLABLES[name](document))


@durable
def job(name: str):
    """Take one step."""
    yield from Compute("read", read, name)


def collect():
    """Return the names of the callables that survive a full collection."""
    gc.collect()
    return [*alive]


@pytest.mark.long
def test_what_remember_gets_is_freed_with_its_run():
    """The node is still running."""
    with BlockingNode(Registry.of(job, read), data=":memory:", groups=1) as node:
        for name in CALLABLES:
            node.run(job, name)
        until(lambda: collect() == [], 10)


@pytest.mark.parametrize("name", [*CALLABLES][:9])
def test_a_callable_is_freed_without_the_collector(name):
    """Full collections are rare, and a closure may hold megabytes."""
    document = Document()
    function, reference = CALLABLES[name](document), weakref.ref(document)
    result_type(function)
    checked_annotations(function)
    why_arguments_mismatch(function, 0, ())
    del document, function
    assert reference() is None


@pytest.mark.long
def test_a_class_is_freed_after_every_pass_over_its_objects():
    """The plans for values without a declared type are shared by all classes."""

    def use(kind, value):
        fast.pack_untyped([value])
        fast.deep_copy([value])
        field_digests.Digests([(0, [value, 1])], lambda data: data)
        assert EXACT_VALUES.read(EXACT_VALUES.encode_as(value, kind), kind) == value
        return weakref.ref(kind)

    references = [use(*with_value(new_dataclass())), use(*new_enum())]
    gc.collect()
    assert [each() for each in references] == [None, None]


@pytest.mark.long
def test_a_callable_is_resolved_once_even_across_collections():
    """The methods of all objects of a class share an entry."""
    resolved, function = [], closure(Document())
    hints = caches.by_callable(lambda owner: resolved.append(1) or hints_of(owner))
    callables = function, functools.partial(function), Document()
    for _ in range(2):
        assert [hints(each) for each in callables] == [{"return": int}, {}, {}]
        assert hints(Document().count) == {"return": int}
        gc.collect()
    assert len(resolved) == 4


def test_a_new_callable_does_not_get_the_entry_of_a_freed_one():
    """It usually has the same address."""
    for kind in (int, str, bytes):
        function = closure(None)
        function.__annotations__ = {"return": kind}
        assert result_type(function) is kind
        del function


def test_methods_have_their_own_entries_where_the_object_matters():
    """A function and its bound method never share one, since their signatures differ."""
    first, second = Document(), Document()
    owner_id = caches.by_callable(lambda method: id(method.__self__), per_object=True)
    assert [owner_id(first.count), owner_id(second.count)] == [id(first), id(second)]
    assert not why_arguments_mismatch(first.count, 0, ())
    assert why_arguments_mismatch(Document.count, 0, ())


def test_only_what_belongs_to_a_module_is_permanent():
    """The entries of the others last until the next full collection."""
    local = new_dataclass()
    permanent = int, None, Document, dict[str, Document | None], typing.Literal["a"], closure
    temporary = local, list[local], NewType("Id", int), Annotated[int, closure], closure(None)
    assert all(map(caches.is_permanent, permanent))
    assert not any(map(caches.is_permanent, temporary))


def test_digests_do_not_depend_on_when_entries_are_dropped(monkeypatch):
    """They are stored, and a collection may start at any moment."""
    kind = new_dataclass()

    def digests():
        arguments = [(0, [kind(1), 2, kind(3), new_enum()[1]])]
        return field_digests.Digests(arguments, lambda data: data).encode(is_partial=False)

    expected = digests()
    monkeypatch.setattr(caches, "ENTRIES_MAX", 0)  # Each temporary entry is dropped at once.
    assert digests() == expected != b""

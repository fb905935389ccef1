"""An activity that is called by name gets its annotated class, unless it was written to read plain data."""

import asyncio
import copy
import dataclasses
import functools
import json
import logging
import sqlite3
from contextlib import closing
from enum import Enum, StrEnum
from typing import NamedTuple, TypedDict
from uuid import UUID

import pydantic
import pytest
from raftoral.registry.deprecated import arguments_by_name, plain_parameters

from raftoral import BlockingNode, Compute, Registry, WorkflowFailed, activity, durable
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.lang.verify import decode
from raftoral.registry.contracts import breaches, mismatch
from raftoral.replay.effects.activities import invocation_of
from raftoral.testing import run, rwf

pytestmark = pytest.mark.filterwarnings("ignore:.* is annotated as :DeprecationWarning")


class Size(Enum):
    """An enum whose members differ from their values."""

    S = "S"
    L = "L"


class Tone(StrEnum):
    """An enum whose members are strings."""

    L = "L"


@dataclasses.dataclass
class Box:
    """A record with a field that is named like a method of `dict`."""

    size: Size
    items: int


class Model(pydantic.BaseModel):
    """The same as a model."""

    size: Size
    items: int


class Pair(NamedTuple):
    """The same as a tuple."""

    size: Size
    items: int


class Typed(TypedDict):
    """The same as a dict."""

    size: Size
    items: int


BOX, ID = {"size": "L", "items": 2}, str(UUID(int=1))
BY_TEXT, BY_MEMBER, SEEN = {"L": 2}, {Size.L: 2}, []


def key(box):
    """Read plain data."""
    return box["items"]


def field(box):
    """Read an object."""
    return box.items


class Shelf:
    """Reads either form in a method."""

    def key(self, box):
        """Read plain data."""
        return key(box)

    def field(self, box):
        """Read an object."""
        return field(box)


def select(value):
    """Pass a value to a library."""
    with closing(sqlite3.connect(":memory:")) as connection:
        return connection.execute("select ?", (value,)).fetchone()[0]


SHELF = Shelf()

PLAIN = [
    (Box, BOX, "return x['items'] == 2"),
    (Box, BOX, "return x.get('items') == 2"),
    (Box, BOX, "return len(x.items()) == 2"),
    (Box, BOX, "return 'size' in x and len(x) == 2"),
    (Box, BOX, "x = Box(**x)\nreturn x.items == 2"),
    (Box, BOX, "return {**x} == BOX"),
    (Box, BOX, "return dict(x) == BOX"),
    (Box, BOX, "return x | {} == BOX"),
    (Box, BOX, "return x == BOX"),
    (Box, BOX, "return [k for k in x] == [*BOX]"),
    (Box, BOX, "return '%(items)s' % x == '2'"),
    (Box, BOX, "body = {'box': x}\nreturn 'L' in json.dumps(body)"),
    (Box, BOX, "import json as j\nrows = []\nrows.append(x)\nreturn 'L' in j.dumps(rows)"),
    (Box, BOX, "y = copy.deepcopy(x)\ny['items'] += 1\nreturn True"),
    (Box, BOX, "assert isinstance(x, dict)\nreturn True"),
    (Box, BOX, "if not isinstance(x, dict):\n raise TypeError\nreturn True"),
    (Box, BOX, "match x:\n case {'items': 2}:\n  return True"),
    (Box, BOX, "return key(box=x) == 2"),
    (Box, BOX, "return SHELF.key(x) == 2"),
    (Box, BOX, "shelf = Shelf()\nreturn shelf.key(x) == 2"),
    (Box, BOX, "return asyncio.run(asyncio.to_thread(key, x)) == 2"),
    (Box, BOX, "def inner():\n return x['items']\nreturn inner() == 2"),
    (Box, {"other": 1}, "return x['other'] == 1"),
    (Box | None, BOX, "return (x or {}).get('items') == 2"),
    (Box | Model, BOX, "return x['items'] == 2"),
    (Model, BOX, "return Model.model_validate(x).items == 2 and x is BOX"),
    (Model, BOX, "return Model(**x).items == 2"),
    (Pair, BOX, "return x['items'] == 2"),
    (Typed, BOX, "return x['size'] == 'L'"),
    (list[Box], [BOX], "return sum(each['items'] for each in x) == 2"),
    (list[Box], [BOX], "for n, each in enumerate(x[:1]):\n return each['items'] == 2"),
    (list[Box], [BOX], "return max(x, key=lambda each: each['items']) == BOX"),
    (list[Box], [BOX], "return [*map(key, x)] == [2]"),
    (dict[str, list[Box]], {"a": [BOX]}, "for k, v in x.items():\n return v[0]['items'] == 2"),
    (Size, "L", "return x == 'L'"),
    (Size, "L", "return x is not None and select(x) == 'L'"),
    (Size, "L", "return Size.L.value == x"),
    (Size, "L", "return x in ('S', 'L')"),
    (Size, "L", "return BY_TEXT.get(x) == 2"),
    (Size, "L", "return {'L': True}[x]"),
    (Size, "L", "return f'{x}' == 'L'"),
    (Size, "L", "return 'X' + x == 'XL'"),
    (Size, "l", "return Size(x.upper()) is Size.L"),
    (Size, "L", "x = Size(x)\nreturn x.value == 'L'"),
    (Size, "L", "return Size[x] is Size.L"),
    (Size, "L", "return select(x) == 'L'"),
    (Size, "L", "match x:\n case 'S' | 'L':\n  return True"),
    (list[Size], ["L"], "return 'L' in x"),
    (list[Size], ["L"], "return x == ['L']"),
    (list[Size], ["L"], "return ','.join(x) == 'L'"),
    (UUID, ID, "return UUID(x).int == 1"),
    (tuple[int, ...], [1], "x.append(2)\nreturn True"),
    (set[int], [1], "return x[0] == 1"),
]

CLASS = [
    (Box, BOX, "return x.items == 2"),
    (Box, BOX, "return type(x) is Box"),
    (Box, BOX, "return repr(x).startswith('Box')"),
    (Box, BOX, "return x == Box(Size.L, 2)"),
    (Box, BOX, "SEEN.append(x)\nreturn SEEN.pop().items == 2"),
    (Box, BOX, "logging.debug('%s', x)\nreturn f'{x}'.startswith('Box')"),
    (Box, BOX, "return dataclasses.replace(x, items=3).items == 3"),
    (Box, BOX, "return field(x) == SHELF.field(x) == 2"),
    (Box, BOX, "return 'Box' in json.dumps(x, default=repr) and x.items == 2"),
    (Box, BOX, "if isinstance(x, dict):\n x = Box(**x)\nreturn x.size is Size.L"),
    (Box, BOX, "if isinstance(x, Box):\n return True\nreturn x['items'] == 0"),
    (Box, BOX, "x = dataclasses.asdict(x)\nreturn x['size'] is Size.L"),
    (Box, BOX, "body = {'box': x, 'id': 'a'}\nreturn body['id'].upper() == 'A' and x.items == 2"),
    (Box, BOX, "match x:\n case Box(items=2):\n  return True"),
    (Model, BOX, "return x.model_dump()['size'] is Size.L"),
    (Pair, ["L", 2], "size, _ = x\nreturn size is x[0] is x.size is Size.L"),
    (Typed, BOX, "return x['items'] == 2 and x['size'] is Size.L"),
    (list[Box], [BOX], "return sorted(x, key=field)[0].items == 2"),
    (dict[str, Box], {"a": BOX}, "return 'a' in x and [k.upper() for k in x] and x['a'].items == 2"),
    (Size, "L", "return x is Size.L"),
    (Size, "L", "return [*BY_MEMBER][0] is x"),
    (Size, "L", "return not any(x is not each for each in BY_MEMBER)"),
    (Size, "L", "return BY_MEMBER[x] == 2"),
    (Size, "L", "return f'{x}' == 'Size.L' and x.value == 'L'"),
    (Size, "L", "assert isinstance(x, Size)\nreturn format(x) == 'Size.L'"),
    (Size, "L", "return Box(x, 2).size is Size.L"),
    (Size, "L", "match x:\n case Size.L:\n  return True"),
    (Tone, "L", "return x == 'L' and x.lower() == 'l' and repr(x) != repr('L')"),
    (list[Size], ["L"], "return Size.L in x"),
    (list[Box], [BOX], "return (x, 'a') == ([Box(Size.L, 2)], 'a')"),
    (UUID, ID, "return str(x) == ID and repr(x).startswith('UUID')"),
    (tuple[str, ...], ["a"], "return ','.join(x) == 'a' and repr(x) == repr(('a',))"),
]  # fmt: skip


def defined(folder, kind, body):
    """Return a function of ``x`` with this annotation and body, from a file in ``folder`` if there is one."""
    source = "def f(x):\n" + "".join(f"    {line}\n" for line in body.splitlines())
    file = "<string>" if folder is None else folder / "f.py"
    if folder is not None:
        file.write_text(source)
    scope = dict(globals(), asyncio=asyncio, copy=copy, json=json, logging=logging)
    exec(compile(source, str(file), "exec"), scope)
    scope["f"].__annotations__ = {"x": kind}
    return scope["f"]


def call(function, *args):
    """Call a function as a workflow does by name."""
    converted, _ = arguments_by_name(function, args, {}, invocation_of("a", args, {}), None)
    return function(*converted)


@pytest.mark.parametrize(("kind", "data", "body"), PLAIN + CLASS)
def test_a_function_gets_the_form_that_it_reads(tmp_path, kind, data, body):
    """Only plain data is deprecated."""
    function = defined(tmp_path, kind, body)
    assert call(function, data) is True
    assert bool(plain_parameters(function)) == ((kind, data, body) in PLAIN)


def test_without_source_the_names_in_the_code_decide():
    """That is the case in an interactive session."""
    assert call(defined(None, Size, "return x == 'L'"), "L")
    assert call(defined(None, Size, "return x is Size.L"), "L")


def test_the_source_is_that_of_the_registration(tmp_path):
    """A deploy replaces the files before it stops the process."""
    function = defined(tmp_path, Size, "return x == 'L' != 'registered'")
    Registry(activities=[activity("a.b")(function)])
    (tmp_path / "f.py").write_text("def f(x):\n    return x is Size.L\n")
    assert call(function, "L")


def test_a_decorator_that_converts_gets_plain_data():
    """One that only forwards its arguments does not count."""

    def forwarding(function):
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

    def converting(function):
        return functools.wraps(function)(lambda *args: function(Box(**args[0])))

    def size(box: Box):
        return box.size

    assert (call(forwarding(size), BOX), call(converting(size), BOX)) == (Size.L, "L")


SOURCE = """
enum Size { S L XL }
record Box { size: Size, items: int }
activity shop.pack(box: Box, size: Size) -> bool timeout 60s
workflow pack version 1 () -> bool {
  compute ok = shop.pack(Box(size: Size.L, items: 2), Size.XL)
  return ok
}
"""


def packing():
    """Return a registry with an activity that reads its enum as a string."""

    class Shop:
        def fits(self, size):
            return size == "XL"

        @activity("shop.pack")
        def pack(self, box: dict, size: Size) -> bool:
            return self.fits(size)

    return Registry(activities=[Shop().pack])


def test_a_program_of_release_0_4_deploys_and_runs_with_one_warning(tmp_path, caplog):
    """Its enum need not fit the class, which it never gets."""
    unit = decode(compile_source(Source("w.rwf", SOURCE)).units[0].ir)
    registry = packing()
    assert [each.code for each in breaches(unit, registry)] == ["RWF0507"]
    assert mismatch(unit, registry) == ""
    (tmp_path / "w.rwf").write_text(SOURCE)
    with pytest.warns(DeprecationWarning, match="`size` of .* annotate it as `str`") as caught:
        assert run(rwf(tmp_path / "w.rwf"), real=True, registry=registry).result is True
    assert caught[0].filename == __file__
    with BlockingNode(registry, listen="127.0.0.1:0", groups=1) as node:
        node.deploy(SOURCE)
        assert node.run("pack") is True
    assert caplog.text.count("which is deprecated") == 1


@durable
def by_name():
    """Call an activity with raw data."""
    yield from Compute("step", "shop.later", {"size": "L", "items": 2})


@activity("shop.later")
def later(box: Box) -> None:
    """Read an argument in a way that the source does not show."""
    SEEN.append(box)
    _ = SEEN.pop()["items"]


def test_a_use_that_cannot_be_seen_fails_with_the_remedy():
    """On a node and in the test world."""
    registry = Registry(workflows=[by_name], activities=[later])
    advice = "not subscriptable. `box` is converted .* annotate it as `dict` in later"
    with pytest.raises(WorkflowFailed, match=advice):
        _ = run(by_name, real=True, registry=registry).result
    with (
        BlockingNode(registry, listen="127.0.0.1:0", groups=1) as node,
        pytest.raises(WorkflowFailed, match=advice),
    ):
        node.run(by_name)


class Slotted:
    """A decorator whose objects allow no weak reference."""

    __slots__ = ("__name__", "__wrapped__")

    def __init__(self, function):
        self.__wrapped__, self.__name__ = function, function.__name__

    def __call__(self, *args, **kwargs):
        """Call the function."""
        return self.__wrapped__(*args, **kwargs)


@activity("shop.slotted")
@Slotted
def slotted(box: Box) -> int:
    """Use the class."""
    return box.items


@durable
def three_calls():
    """Call an activity by name, with raw data."""
    for n in range(3):
        yield from Compute(f"step{n}", "shop.slotted", {"size": "L", "items": 2})


def test_a_conversion_is_logged_once_for_a_callable_with_slots(caplog):
    """No cache can hold such a callable."""
    run(three_calls, real=True, registry=Registry(workflows=[three_calls], activities=[slotted]))
    assert caplog.text.count("is converted to") == 1

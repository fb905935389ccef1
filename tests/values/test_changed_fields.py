"""Renamed, removed and unknown fields, in the classes of each library."""

import dataclasses
import random
from datetime import UTC, datetime
from decimal import Decimal
from typing import Literal, TypedDict

import attrs
import msgspec
import pydantic
import pytest

from raftoral import Compute, InvalidInput, Registry, UsageError, activity
from raftoral.codec import pack_value, unpack
from raftoral.convert import EXACT_VALUES, fast, result_as, schema_of
from raftoral.convert.layouts import layout_of
from raftoral.convert.missing_fields import LeftOut, has_same_fields
from raftoral.replay import history as h
from raftoral.replay.calls import call_fields
from raftoral.replay.calls.packing import call_bytes

LIBRARIES = {
    "pydantic": lambda name, body: type(name, (pydantic.BaseModel,), body),
    "dataclass": lambda name, body: dataclasses.dataclass(type(name, (), body)),
    "slots": lambda name, body: dataclasses.dataclass(slots=True)(type(name, (), body)),
    "pydantic dataclass": lambda name, body: pydantic.dataclasses.dataclass(type(name, (), body)),
    "attrs": lambda name, body: attrs.define(type(name, (), body)),
    "msgspec": lambda name, body: type(msgspec.Struct)(name, (msgspec.Struct,), body),
}
RENAMED = {"__stored_names__": {"phone": "fax"}}
REMOVED = {"__removed_fields__": ("fax",)}


@pytest.fixture(params=LIBRARIES)
def model(request):
    """Return a function that makes a class ``Order`` from the names of optional strings, and marks."""

    def make(*fields, name="Order", kinds=(), **more):
        kinds = {"id": int, **dict.fromkeys(fields, str), **dict(kinds)}
        body = {"__module__": __name__, "__annotations__": kinds, **dict.fromkeys(fields, "")}
        return LIBRARIES[request.param](name, body | more)

    return make


def stored(value, kind=None):
    """Return a value as a history has it."""
    return unpack(pack_value(EXACT_VALUES.encode_as(value, kind or type(value))))


def step(*arguments):
    """Return a step with these arguments."""
    return Compute("step", "work", *arguments)


def agree(now, then, *, is_partial=False):
    """Return whether the argument ``now`` matches the record of ``then``."""
    fields = call_fields.record(step(then), is_partial=is_partial)
    return call_fields.agree(step(now), h.ActivityEnded("", b"", True, 0, 1, fields=fields), 0)


@pytest.mark.sampled
@pytest.mark.parametrize("given", [["1"], []])
def test_a_rename_changes_no_stored_byte(model, given):
    """On the general and on the fast path, and in a call."""
    old, new = model("fax"), model("phone", **RENAMED)
    before, after = (
        old(id=1, **dict(zip(["fax"], given, strict=False))),
        new(id=1, **dict(zip(["phone"], given, strict=False))),
    )
    data = pack_value(stored(before))
    assert pack_value(stored(after)) == data == fast.pack_untyped(after)
    assert fast.pack_as(after, new) == fast.pack_as(before, old)
    for back in (fast.read(data, new, EXACT_VALUES), EXACT_VALUES.read(unpack(data), new)):
        assert (back, pack_value(stored(back))) == (after, data)
    assert call_bytes(step(after)) == call_bytes(step(before))


def test_raw_data_results_and_schemas_have_the_stored_name(model):
    """Raw data may have the new name instead."""
    kind = model("phone", **RENAMED)
    for key in ("fax", "phone"):
        assert result_as(stored([{"id": 1, key: "7"}], list[kind])) == [{"id": 1, "fax": "7"}]
    with pytest.raises(InvalidInput, match="both of its names"):
        stored({"id": 1, "fax": "7", "phone": "8"}, kind)
    assert [*schema_of(list[kind], "#/{name}")[1]["Order"]["properties"]] == ["id", "fax"]


@pytest.mark.parametrize("model", ["pydantic"], indirect=True)
def test_raw_data_is_renamed_for_its_member_of_a_union(model):
    """Another member may have the stored name as a field."""
    one = model("phone", kinds={"kind": Literal["a"]}, **RENAMED)
    other = model("fax", name="Other", kinds={"kind": Literal["b"]})
    outer = model(name="Outer", kinds={"part": one | other})
    for tag in "ab":
        raw = {"id": 0, "part": {"id": 1, "fax": "7", "kind": tag}}
        assert result_as(stored(raw, outer)) == raw


def test_a_reader_leaves_out_a_field_unless_it_may_be_renamed(model):
    """Only an undeclared field is reported."""
    value = stored(model("fax")(id=1, fax="7"))
    for kind, undeclared in ((model(), ("Order.fax",)), (model("phone", **REMOVED), ())):
        left_out = LeftOut()
        assert left_out.read(EXACT_VALUES.read, value, kind) == kind(id=1)
        assert (left_out.has_any, left_out.undeclared) == (True, undeclared)
    with pytest.raises(InvalidInput, match='"phone": "fax"'):
        LeftOut().read(EXACT_VALUES.read, value, model("phone"))
    with pytest.raises(InvalidInput, match="the class does not"):
        LeftOut().read(EXACT_VALUES.read, value, model(name="Other"))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("marks", "error"),
    [
        ({"__stored_names__": {"phon": "fax"}}, "`phon`, which is no field"),
        ({"__stored_names__": {"phone": "id"}}, "both stored as `id`"),
        ({"__removed_fields__": ("phone",)}, "a removed field are both stored"),
        (RENAMED | REMOVED, "both stored as `fax`"),
        ({"__removed_fields__": "fax"}, "malformed"),
    ],
)
def test_a_wrong_mark_is_refused_at_registration(model, marks, error):
    """Also in a nested class."""
    outer = model(name="Outer", kinds={"orders": list[model("phone", **marks)]})

    def work(value: outer) -> None: ...

    with pytest.raises(UsageError, match=error):
        Registry(activities=[activity("work")(work)])


def test_a_typed_dict_takes_no_mark():
    """Its keys are data."""

    class Order(TypedDict):
        __removed_fields__ = ("fax",)

    def work() -> Order: ...

    with pytest.raises(UsageError, match="cannot have"):
        Registry(activities=[activity("work")(work)])


def test_calls_and_checkpoints_agree_on_their_common_fields(model):
    """A call gains a value only if its record says that fields were left out."""
    small, large, renamed = model(), model("fax"), model("phone")
    filled = large(id=1, fax="7")
    assert agree(small(id=1), filled)
    assert not agree(filled, small(id=1))
    assert agree(filled, small(id=1), is_partial=True)
    assert agree(filled, model(**REMOVED)(id=1))
    assert has_same_fields(stored(small(id=1)), stored(filled))
    for other in (small(id=2), renamed(id=1, phone="7"), model(name="Other")(id=1), {"id": 1}):
        assert not agree(other, filled, is_partial=True)
        assert not has_same_fields(stored(other), stored(filled))


def test_a_short_call_of_0_6_loses_a_removed_field(model):
    """It has no digests, but its record is complete."""
    end = h.ActivityEnded("", call_bytes(step([model("fax")(id=1, fax="7")])), True, 0, 1)
    kind = model(**REMOVED)
    calls = (step([each]) for each in (kind(id=1), kind(id=2), model()(id=1)))
    assert [call_fields.agree(each, end, 0) for each in calls] == [True, False, False]


def test_random_calls_agree_exactly_if_they_are_equal_without_the_field():
    """The values are few, so that many pairs differ in one place."""
    small = dataclasses.make_dataclass("Part", ["a", "b"])
    large = dataclasses.make_dataclass("Part", ["a", "more", "b"])
    atoms = (None, 2, "2", "\udce9", 2**70, Decimal(3), datetime(2030, 1, 1, tzinfo=UTC), {4})

    def build(choices, kind, depth=0):
        choice = next(choices) if depth else 10
        if choice < 8 or depth > 2:
            return atoms[choice % 8]
        one, other = (build(choices, kind, depth + 1) for _ in range(2))
        more = {"more": [large(depth, 1, one)]} if kind is large else {}
        return ([one, other], {"x": one, 2: other}, kind(a=one, b=other, **more))[choice % 4 % 3]

    for seed in range(400):
        draw = random.Random(seed).randrange
        first = [draw(16) for _ in range(14)]
        second = [draw(16) if not draw(8) else each for each in first]
        now = build(iter(second), small)
        assert agree(now, build(iter(first), large)) == (now == build(iter(first), small)), seed


def test_the_digests_are_the_same_on_every_python():
    """Histories depend on these bytes."""
    part = dataclasses.make_dataclass("Part", ["a", "b"])
    value = [part(Decimal("1.0"), {"k": [1.5, None]}), part(datetime(2030, 1, 1, tzinfo=UTC), {3})]
    assert (
        call_fields.record(step(value), is_partial=False).hex()
        == "92c419000000000084311f10af1c4cd3831799a395ffc7c871b59ed2c400"
    )


@pytest.mark.parametrize("more", [{}, {"cleanup": True}, {"undo": b"u"}, {"depth": 2}])
@pytest.mark.parametrize("kind", [h.ActivityEnded, h.AskEnded])
def test_digests_do_not_count_towards_a_history(kind, more):
    """They are added and removed without decoding the event."""
    end = kind("path", b"call", True, "x" * 5000, 1, **more)
    plain, data = h.encode(end), h.encode(end._replace(fields=b"f" * 300))
    assert h.with_fields(plain, b"f" * 300) == data
    assert h.split_fields(data) == (plain, b"f" * 300)
    assert h.counted_size(data) == len(plain)
    assert h.is_kind(data, kind)
    assert h.decode_for_replay(data).fields == h.decode_from_owner(data).fields == b"f" * 300


def test_a_compensation_gets_no_field_that_its_step_lacked(model):
    """The workflow's own objects keep their values."""
    old, new = model("name"), model("name", "fax")
    fields = call_fields.record(step(), step([old(id=1, name="n")]), is_partial=True)
    end = h.ActivityEnded("", b"", True, 0, 1, fields=fields)
    order = new(id=1, name="n", fax="f")
    assert call_fields.as_recorded(step([order]), end).call.args == ([new(id=1, name="n")],)
    assert order.fax == "f"
    corrected = step([new(id=2, name="n", fax="f")])
    assert call_fields.as_recorded(corrected, end) is corrected


@pytest.mark.parametrize(
    "factory", [lambda: [*(random.random() for _ in "a")], lambda *, draw=random.random: draw()]
)
def test_a_default_that_is_computed_out_of_sight_is_no_constant(factory):
    kind = dataclasses.make_dataclass(
        "Drawn", [("value", object, dataclasses.field(default_factory=factory))]
    )
    assert not layout_of(kind).fields[0].is_constant

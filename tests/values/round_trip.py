"""The helpers of `test_round_trip.py` that other tests use too."""

import dataclasses
import operator
from collections import OrderedDict, deque
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import reduce
from itertools import count
from typing import Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st
from typing_extensions import TypedDict

from tests.values.models import Colour, Rights

NUMBERS = count()

TEXTS = st.text(st.characters(exclude_categories=()), max_size=4)

ZONES = st.sampled_from(
    [None, UTC, timezone(timedelta(hours=9)), ZoneInfo("Europe/Oslo"), ZoneInfo("America/St_Johns")]
)

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)


class Typed(NamedTuple):
    """A type, and a strategy for its values."""

    kind: Any
    values: st.SearchStrategy


KEYS = [
    Typed(int, st.integers()),
    Typed(str, TEXTS),
    Typed(UUID, st.uuids()),
    Typed(date, st.dates()),
    Typed(Colour, st.sampled_from(Colour)),
]

ATOMS = [
    *KEYS,
    Typed(type(None), st.none()),
    Typed(bool, st.booleans()),
    Typed(float, st.floats()),
    Typed(bytes, st.binary(max_size=4)),
    Typed(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    Typed(datetime, st.datetimes(timezones=ZONES)),
    Typed(time, st.times(timezones=ZONES)),
    Typed(timedelta, st.timedeltas()),
    Typed(Rights, st.integers(0, 3).map(Rights)),
    Typed(Literal["a", 1], st.sampled_from(["a", 1])),
]


def record(library, fields, subclass):
    """Return a new class of one library; with ``subclass`` some of its objects are of a subclass."""
    name, kinds = f"Made{next(NUMBERS)}", {key: each.kind for key, each in fields.items()}
    kind = {
        "dataclass": lambda: dataclasses.make_dataclass(name, kinds.items()),
        "attrs": lambda: attrs.make_class(name, {k: attrs.field(type=v) for k, v in kinds.items()}),
        "msgspec": lambda: msgspec.defstruct(name, kinds.items()),
        "array": lambda: msgspec.defstruct(name, kinds.items(), array_like=True, tag=True),
        "tuple": lambda: NamedTuple(name, kinds.items()),
        "map": lambda: TypedDict(name, kinds),
        "pydantic": lambda: pydantic.create_model(
            name,
            __config__={"arbitrary_types_allowed": True},
            **{key: (pydantic.SkipValidation[each], ...) for key, each in kinds.items()},
        ),
    }[library]()
    made = type(kind)(f"Sub{name}", (kind,), {}) if subclass and library != "map" else kind
    makers = st.sampled_from([kind, made])
    values = st.fixed_dictionaries({key: each.values for key, each in fields.items()})
    return Typed(kind, st.builds(lambda maker, given: maker(**given), makers, values))


def nested(inner):
    """Return types that hold the ``inner`` ones."""

    def sequence(outer, item):
        kind = tuple[item.kind, ...] if outer is tuple else outer[item.kind]
        return Typed(kind, st.lists(item.values, max_size=3).map(outer))

    def mapping(outer, key, item):
        pairs = st.dictionaries(key.values, item.values, max_size=3)
        return Typed(outer[key.kind, item.kind], pairs.map(outer))

    def union(parts):
        kind = reduce(operator.or_, (each.kind for each in parts))
        return Typed(kind, st.one_of(each.values for each in parts))

    libraries = ["dataclass", "attrs", "msgspec", "array", "tuple", "map", "pydantic", "pydantic"]
    records = st.builds(
        record,
        st.sampled_from(libraries),
        st.dictionaries(st.sampled_from("zabc"), inner, min_size=1, max_size=3),
        st.integers(0, 9).map(lambda n: n == 9),
    )
    return st.one_of(
        records,
        records,
        st.builds(sequence, st.sampled_from([list, tuple, deque]), inner),
        st.builds(sequence, st.sampled_from([set, frozenset]), st.sampled_from(KEYS)),
        st.builds(mapping, st.sampled_from([dict, OrderedDict]), st.sampled_from(KEYS), inner),
        st.lists(inner | records, min_size=2, max_size=3).map(union),
        inner.map(lambda each: Typed(Any, each.values)),
    )


TYPES = nested(st.recursive(st.sampled_from([*ATOMS, Typed(Any, JSON)]), nested, max_leaves=4))

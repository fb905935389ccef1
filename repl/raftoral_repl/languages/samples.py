"""Sample values of declared types, so that a hint can show a command that works as printed.

In the REPL, the user types the results of a workflow's steps. For a step that returns `Payment`, the hint is
``answer result = Payment(id="text", amount=1)``.

`sample_of_rwf` returns a value for a type of `.rwf`, Raftoral's workflow language. `sample_of_python` returns source
text for a Python type, and `sample_arguments` the arguments for sending a message of that type. Their ``names`` are the
variables that the typed command can use. The caller validates the sample, so it may be a guess.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Union, get_args, get_origin
from uuid import UUID

from raftoral.convert.hints import has_fields, hints_of, underlying_type
from raftoral.lang import types
from raftoral.testing.world import START_TIME
from raftoral.values import Money, instant_of

if TYPE_CHECKING:
    from raftoral.lang.check.body import Body
    from raftoral.lang.definitions import Shape

DEPTH_MAX: Final = 3
"""At this depth lists are empty and optional values are none, so that recursive types end."""

_ENUM_DEPTH_MAX: Final = 2 * DEPTH_MAX
"""An enum has no empty value, so it may go deeper. Beyond this depth its sample is None, which ends the recursion."""

_RWF_SAMPLES: Final[dict[str, object]] = {
    "bool": True,
    "bytes": b"",
    "decimal": Decimal(1),
    "duration": timedelta(seconds=1),
    "int": 1,
    "string": "text",
    "timestamp": instant_of(START_TIME),
}
# A UUID, a date, a time and a duration are written as strings, which are converted to the declared type.
_PYTHON_SAMPLES: Final[dict[Any, str]] = {
    bool: "True",
    bytes: 'b""',
    float: "1.0",
    int: "1",
    str: '"text"',
    Decimal: "Decimal(1)",
    Money: 'Money(Decimal(1), "EUR")',
    UUID: f'"{UUID(int=0)}"',
    date: '"2026-01-01"',
    datetime: '"2026-01-01T00:00:00Z"',
    timedelta: '"PT1S"',
}


def sample_of_rwf(kind: types.Type, workflow: Body, depth: int = 0) -> object:
    """Return a value of a `.rwf` type. ``workflow`` is the checked workflow that defines its records and enums."""

    # A `Shape` lists the fields of a record, or of one case of an enum.
    def fields_of(shape: Shape) -> dict[str, object]:
        return {n: sample_of_rwf(f.type, workflow, depth + 1) for n, f in shape.fields.items()}

    match kind:
        case types.Simple(name):
            return _RWF_SAMPLES.get(name)
        # A type without a currency accepts any.
        case types.MoneyType(currency):
            return Money(Decimal(1), currency or "EUR")
        case types.ListType(item):
            return [sample_of_rwf(item, workflow, depth + 1)] if depth < DEPTH_MAX else []
        case types.MapType():
            return {}
        case types.OptionalType(item) if depth < DEPTH_MAX:
            return sample_of_rwf(item, workflow, depth + 1)
        case types.EnumType(name) if depth <= _ENUM_DEPTH_MAX:
            cases = workflow.definitions.known.enums[name].cases
            # Prefer a case without fields, which needs no further samples.
            case_name = min(cases, key=lambda variant: bool(cases[variant].fields))
            fields = fields_of(cases[case_name])
            # A case with fields is stored as [name, fields], and one without as its name.
            return [case_name, fields] if fields else case_name
        case types.RecordType() if shape := workflow.shape(kind):
            return fields_of(shape)
        # This includes an optional value or an enum that is nested too deeply.
        case _:
            return None


def sample_of_python(kind: Any, names: Mapping[str, Any], depth: int = 0) -> str:
    """Return Python source for a value of a type. A class that is not in ``names`` is written as plain data."""
    # Look through an alias, a `NewType` or an `Annotated`. Then split `list[int]` into the origin `list` and the
    # arguments `(int,)`.
    kind = underlying_type(kind)
    origin, arguments = get_origin(kind) or kind, get_args(kind)
    if origin is Literal:
        return repr(arguments[0])
    if origin in (Union, UnionType):
        if NoneType in arguments and depth >= DEPTH_MAX:
            return "None"
        first_choice = next(each for each in arguments if each is not NoneType)
        return sample_of_python(first_choice, names, depth + 1)
    # This is no class, as with a type variable, so nothing is known about its values.
    if not isinstance(origin, type):
        return "None"
    if origin in _PYTHON_SAMPLES:
        return _PYTHON_SAMPLES[origin]
    return _sample_of_class(origin, arguments, names, depth)


def _sample_of_class(
    origin: type, arguments: tuple[Any, ...], names: Mapping[str, Any], depth: int
) -> str:
    """Return Python source for a member of an enum, or for an instance of a class with fields or of a collection."""

    def inner(item: Any) -> str:
        return sample_of_python(item, names, depth + 1)

    # If the command cannot name the class, write an enum's member as its value, and an instance as a dict.
    is_in_scope = names.get(origin.__name__) is origin
    if issubclass(origin, Enum):
        member = next(iter(origin))
        return f"{origin.__name__}.{member.name}" if is_in_scope else repr(member.value)
    if fields := _fields(origin):
        samples = {name: inner(hint) for name, hint in fields.items()}
        if is_in_scope:
            keywords = ", ".join(f"{name}={sample}" for name, sample in samples.items())
            return f"{origin.__name__}({keywords})"
        entries = ", ".join(f'"{name}": {sample}' for name, sample in samples.items())
        return "{" + entries + "}"
    if issubclass(origin, Mapping):
        return "{}"
    # A tuple of fixed length, unlike `tuple[int, ...]`.
    if origin is tuple and arguments and ... not in arguments:
        comma = "," if len(arguments) == 1 else ""
        return f"({', '.join(map(inner, arguments))}{comma})"
    # A list display also stands for a set, or for a tuple of any length.
    if issubclass(origin, Collection):
        return f"[{inner(arguments[0])}]" if arguments and depth < DEPTH_MAX else "[]"
    return "None"


def sample_arguments(kind: Any, names: Mapping[str, Any]) -> str:
    """Return the arguments of `signal` or `update` for a Python payload type: its fields, or one value."""
    if fields := _fields(kind):
        return ", ".join(f"{n}={sample_of_python(t, names, depth=1)}" for n, t in fields.items())
    text = sample_of_python(kind, names)
    # A message without a payload takes no argument.
    return "" if text == "None" else text


def _fields(kind: Any) -> dict[str, Any]:
    """Return the types of a class's public fields by name; empty if it has none, or has a sample of its own."""
    # `Money`, for example, is written as in that table, and not field by field.
    if kind in _PYTHON_SAMPLES or not (isinstance(kind, type) and has_fields(kind)):
        return {}
    return {
        name: hint
        for name, hint in hints_of(kind).items()
        if name[0] != "_" and get_origin(hint) is not ClassVar
    }

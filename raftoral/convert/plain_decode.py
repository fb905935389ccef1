"""Convert plain values to declared types. A value that does not match raises `InvalidInput`.

``from_plain({"sku": "a"}, Item)`` returns ``Item(sku="a")``, and runs the class's validators. With ``{"sku": 3}``, the
error names the path ``sku``. This reads the values that are stored without tags for their classes, the responses that a
client gets, and the scalars in a caller's JSON.

msgspec does most of the work. Classes that it does not support go to `_read_unsupported`: Pydantic models, paths
and similar classes, and those from `register_type`. Types that it rejects, such as unions of classes, go to
`_read_parts`.

The file starts with the readers of Pydantic models, and the entry point `from_plain`. `read_as` calls msgspec, and the
helpers after it complete the path in msgspec's error. The readers for what msgspec cannot do come last.

A *plain* value consists of maps, lists and scalars. ``kind`` is the declared type. ``steps`` is a path into a value
as a list of keys and indexes, and ``place`` is such a path as text.
"""

from __future__ import annotations

import inspect
import re
import types
import typing
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec

from raftoral.caches import by_type
from raftoral.codec import pack, unpack
from raftoral.convert.annotations import signature_of
from raftoral.convert.classes import (
    BARE_CONTAINERS,
    PRIMITIVE_TYPES,
    conversion_of,
    is_stored_as_string,
)
from raftoral.convert.hints import has_fields, hints_of, type_text, underlying_type
from raftoral.convert.plain_encode import to_plain
from raftoral.errors import InvalidInput, UsageError
from raftoral.values import Money

ReadModel: TypeAlias = Callable[[Any, Any], Any]
"""A function that converts a plain value (second argument) to a class with ``model_validate`` (first argument)."""


def read_model_as_is(kind: Any, value: Any) -> Any:
    """Convert a plain value to a Pydantic model, or to any class with ``model_validate``."""
    # Accept each field under its name or its alias (`by_name`, `by_alias`), if this Pydantic has those options. If the
    # value is refused, and validation can be made less strict, try again that way.
    known = validate_options(kind) if isinstance(kind, type) else ()
    try:
        return kind.model_validate(value, **{name: True for name in known if name[:3] == "by_"})
    except ValueError as error:
        if "strict" not in known:
            raise from_pydantic_error(error) from None
    return read_model_leniently(kind, value, {"by_alias": True, "by_name": True}, value)


def read_model_leniently(kind: Any, value: Any, spellings: Mapping[str, bool], given: Any) -> Any:
    """Read a model's own dump, which its normal validation may refuse.

    A strict model rejects the string form of its own UUID, and a model that forbids extra fields rejects its own
    computed fields. So validate without those two checks. That alone would accept too much, such as "3" for an integer.
    So dump the result again, and accept it only if the dump contains ``given``, which is ``value`` as plain data.

    ``spellings`` holds the options ``by_alias`` and ``by_name``.
    """
    options = {"strict": False, "extra": "ignore", **spellings}
    try:
        model = kind.model_validate(
            value, **{name: options[name] for name in validate_options(kind)}
        )
    except ValueError as error:
        raise from_pydantic_error(error) from None
    errors = []
    for by_alias in (False, True):
        try:
            _check_subset(to_plain(model.model_dump(by_alias=by_alias)), given)
        except PlainMismatch as mismatch:
            errors.append(mismatch)
        else:
            return model
    # The dump was tried with field names and with aliases. An unknown field may only mean that the wrong one of the two
    # was tried, so prefer the error about a value.
    raise min(errors, key=lambda mismatch: str(mismatch) == _NO_FIELD)


def from_plain(
    value: object, kind: Any, at: str = "", read_model: ReadModel = read_model_as_is
) -> Any:
    """Convert a stored ``value`` to ``kind``. Raises `InvalidInput` with the path of the invalid part.

    If ``kind`` is `typing.Any`, None, `inspect.Parameter.empty` or `object`, the value is returned as it is.
    ``at`` is the value's name in error messages.
    """
    if kind is Any or kind is None or kind is inspect.Parameter.empty or kind is object:
        return value
    if type(value) is kind and kind in PRIMITIVE_TYPES:
        return value
    try:
        if hasattr(kind, "model_validate"):
            return read_model(kind, value)
        return read_as(kind, value, read_model)
    except PlainMismatch as mismatch:
        place = (at + mismatch.place).lstrip(".")
        raise InvalidInput(f"{place}: {mismatch}" if place else str(mismatch)) from None
    except InvalidInput:
        raise
    except (TypeError, NameError) as error:
        raise UsageError(
            f"the type {type_text(kind)} cannot be stored and read back: {error}. Use dataclasses, "
            "models, enums and the like, or `register_type`"
        ) from None
    except (Exception, SystemExit) as error:
        # The constructor of a user's type may raise anything.
        raise InvalidInput(f"{at}{at and ': '}{type(error).__name__}: {error}") from None


def find_mismatch(kind: Any, value: object, at: str = "") -> str | None:
    """Return why a stored ``value`` cannot be read as ``kind``, or None if it can."""
    try:
        from_plain(value, kind, at)
    except UsageError as error:
        return str(error)
    return None


def copy_value(value: Any) -> Any:
    """Return a ``value`` as it would be read back without a declared type: each part as its own class."""
    kind = type(value)
    if kind in PRIMITIVE_TYPES:
        return value
    if isinstance(value, Mapping):
        return {key: copy_value(item) for key, item in value.items()}
    if kind in BARE_CONTAINERS:
        return kind(copy_value(item) for item in value)
    plain = unpack(pack(to_plain(value), floats=True))
    return plain if find_mismatch(kind, plain) else from_plain(plain, kind)


class PlainMismatch(ValueError):
    """A value does not match its type. ``place`` is the path of the invalid part, such as ``.items[0].price``."""

    def __init__(self, reason: str, place: str = "") -> None:
        super().__init__(reason)
        self.place = place


_MSGSPEC_ERROR: Final = re.compile(r"(.*?)(?: - at (`key` in )?`\$(.*)`)?", re.DOTALL)
"""Matches a message of msgspec, such as "Expected `str`, got `int` - at `$.items[0]`"."""
_NO_FIELD: Final = "There is no such field"
_SEGMENT: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
"""Matches one step of such a path: ``.name``, ``[0]``, or ``[...]``, which msgspec writes for any key of a map."""


def read_as(kind: Any, value: object, read_model: ReadModel = read_model_as_is) -> Any:
    """Convert a plain value to a type. Raises `PlainMismatch` if it does not match."""
    try:
        return msgspec.convert(
            value, kind, dec_hook=partial(_read_unsupported, read_model), str_keys=True
        )
    except msgspec.ValidationError as error:
        # The groups are the reason, whether it is about a map's key, and the path, such as `.items[0]`.
        parsed = _MSGSPEC_ERROR.fullmatch(str(error))
        assert parsed is not None, "it matches any text"
        steps = [name or n for name, n in _SEGMENT.findall(parsed[3] or "")]
        if parsed[2]:
            steps.append("...")
        if "..." in steps:
            _find_keys(kind, value, steps, str(error), read_model)
        # If `_read_unsupported` has raised the error, its own path continues the one that msgspec reports.
        inner = error.__cause__
        place = "".join(f"[{step}]" if step.isdecimal() else f".{step}" for step in steps)
        raise PlainMismatch(
            parsed[1], place + (inner.place if isinstance(inner, PlainMismatch) else "")
        ) from None
    except (TypeError, NameError) as type_error:
        return _read_parts(kind, value, type_error, read_model)


def _find_keys(
    kind: Any, value: Any, steps: list[str], message: str, read_model: ReadModel
) -> None:
    """Replace each ``...`` in an error's path with the actual map key, which msgspec omits.

    The key is found by bisection: a prefix of the map's items reproduces the error if it includes the invalid item.
    """
    for depth, step in enumerate(steps):
        if step != "...":
            continue
        items = [*_get_at(value, steps[:depth]).items()]
        reproduces_error = partial(
            _fails_with, kind, value, steps[:depth], items, message, read_model
        )
        key, item = items[bisect_left(range(1, len(items)), True, key=reproduces_error)]
        value = _replace_at(value, steps[:depth], {key: item})
        steps[depth] = key


def _fails_with(
    kind: Any,
    value: Any,
    steps: list[str],
    items: list[Any],
    message: str,
    read_model: ReadModel,
    count: int,
) -> bool:
    """Return whether the same error occurs when the map at ``steps`` is cut to its first ``count`` items."""
    try:
        truncated = _replace_at(value, steps, dict(items[:count]))
        msgspec.convert(
            truncated, kind, dec_hook=partial(_read_unsupported, read_model), str_keys=True
        )
    except Exception as error:  # The application's classes may raise anything.
        return str(error) == message
    return False


def _get_at(value: Any, steps: Sequence[str]) -> Any:
    for step in steps:
        value = value[int(step) if isinstance(value, list) else step]
    return value


def _replace_at(value: Any, steps: Sequence[str], new: object) -> Any:
    """Return a copy of a value with ``new`` at the path ``steps``."""
    if not steps:
        return new
    if isinstance(value, list):
        index = int(steps[0])
        return [*value[:index], _replace_at(value[index], steps[1:], new), *value[index + 1 :]]
    return {**value, steps[0]: _replace_at(value[steps[0]], steps[1:], new)}


def _read_parts(kind: Any, value: Any, type_error: Exception, read_model: ReadModel) -> Any:
    """Convert a container, union or dataclass item by item, because msgspec rejected its type.

    That happens for a union of classes or an unresolved name. ``type_error`` is msgspec's error, which is re-raised
    if the type cannot be split into parts.
    """
    kind = underlying_type(kind)
    outer, parts = typing.get_origin(kind) or kind, typing.get_args(kind)
    classes = [typing.get_origin(each) or each for each in (kind, *parts)]
    if has_fields(type(value)) and type(value) in classes:
        return value  # It is an object of a declared class already, and is not validated again.
    if outer in (typing.Union, types.UnionType):
        return _read_union(kind, value, type_error, read_model)
    if isinstance(value, list) and parts and outer in (list, set, frozenset, tuple, Sequence):
        return _read_items(kind, value, read_model)
    if isinstance(value, dict) and outer in (dict, Mapping) and parts:
        return {
            read_as(parts[0], key): _read_at(parts[1], item, f".{key}", read_model)
            for key, item in value.items()
        }
    if isinstance(value, dict) and hasattr(outer, "__dataclass_fields__"):
        return _read_dataclass(kind, value, read_model)
    if not has_fields(outer) and not parts:
        raise type_error
    raise _wrong_type(kind, value)


def _read_union(kind: Any, value: Any, type_error: Exception, read_model: ReadModel) -> Any:
    """Read a map as one of a union's classes, and any other value as one of its other members."""
    members = typing.get_args(kind)
    records = [each for each in members if has_fields(each)]
    if not records:
        raise type_error
    if isinstance(value, dict):
        return _read_one_of(records, value, read_model)
    others = tuple(each for each in members if each not in records)
    if not others:
        raise _wrong_type(kind, value)
    return read_as(typing.Union[others], value, read_model)  # noqa: UP007 - the number of members varies


def _read_items(kind: Any, value: list[Any], read_model: ReadModel) -> Any:
    outer, parts = typing.get_origin(kind) or kind, typing.get_args(kind)
    has_fixed_length = outer is tuple and parts[-1] is not Ellipsis
    item_types = parts if has_fixed_length else parts[:1] * len(value)
    if len(item_types) != len(value):
        raise _wrong_type(kind, value)
    items = [_read_at(part, value[n], f"[{n}]", read_model) for n, part in enumerate(item_types)]
    return items if outer is Sequence else outer(items)


def _read_dataclass(kind: Any, value: dict[str, Any], read_model: ReadModel) -> Any:
    outer = typing.get_origin(kind) or kind
    hints = hints_of(outer)
    known = {name: item for name, item in value.items() if name in hints}
    fields = {
        name: _read_at(hints[name], item, f".{name}", read_model) for name, item in known.items()
    }
    try:
        signature_of(outer).bind(**fields)
    except TypeError as error:
        raise PlainMismatch(str(error)) from None
    return kind(**fields)


def _wrong_type(kind: Any, value: object) -> PlainMismatch:
    return PlainMismatch(f"Expected `{type_text(kind)}`, got `{type(value).__name__}`")


def _read_at(kind: Any, value: object, place: str, read_model: ReadModel) -> Any:
    """Like `read_as`, but prepend ``place`` to the path of a mismatch."""
    try:
        return read_as(kind, value, read_model)
    except PlainMismatch as mismatch:
        raise PlainMismatch(str(mismatch), place + mismatch.place) from None


def _read_one_of(kinds: Sequence[Any], value: dict[str, Any], read_model: ReadModel) -> Any:
    """Read a map as the only class in ``kinds`` that it matches. An ambiguous value is rejected."""
    matches, reasons = [], []
    for kind in kinds:
        try:
            matches.append(read_as(kind, value, read_model))
        except PlainMismatch as mismatch:
            reasons.append(f"{type_text(kind)}{mismatch.place}: {mismatch}")
    # A map may fit several classes, since unknown fields are ignored and missing ones get defaults. Prefer a class that
    # would be stored as exactly this map.
    exact = [one for one in matches if to_plain(one) == value] or matches
    if len(exact) == 1:
        return exact[0]
    names = " and ".join(type_text(type(one)) for one in exact)
    raise PlainMismatch(
        f"It could be {names}. Tell them apart by a field, such as `kind: Literal['card'] = 'card'`"
        if exact
        else "; ".join(reasons)
    )


def _read_unsupported(read_model: ReadModel, kind: Any, value: Any) -> Any:
    """Convert a plain value to a class that msgspec does not support."""
    custom = conversion_of(kind)
    if custom is not None:
        return custom.read(read_as(custom.stored, value, read_model))
    if hasattr(kind, "model_validate"):
        return read_model(kind, value)
    if isinstance(kind, type) and isinstance(value, kind):
        return value
    if is_stored_as_string(kind) and type(value) is str:
        return kind(value)
    raise PlainMismatch(
        f"Expected `{type_text(kind)}`, got `{type(value).__name__}`"
        + (
            ""
            if kind is Money or is_stored_as_string(kind)
            else "; say how it is stored with `register_type`"
        )
    )


def _check_subset(whole: Any, part: Any, place: str = "") -> None:
    """Raise `PlainMismatch` unless ``part`` equals ``whole``, except that it may omit fields."""
    if isinstance(whole, dict) and isinstance(part, dict):
        for name, item in part.items():
            if name not in whole:
                raise PlainMismatch(_NO_FIELD, f"{place}.{name}")
            _check_subset(whole[name], item, f"{place}.{name}")
    elif isinstance(whole, list) and isinstance(part, list) and len(whole) == len(part):
        for n, item in enumerate(part):
            _check_subset(whole[n], item, f"{place}[{n}]")
    elif whole != part:
        raise PlainMismatch(
            f"Expected `{type(whole).__name__}`, got `{type(part).__name__}`", place
        )


@by_type
def validate_options(kind: Any) -> tuple[str, ...]:
    """Return the options of ``model_validate`` that the installed Pydantic supports."""
    names = signature_of(kind.model_validate).parameters
    return tuple(name for name in ("strict", "extra", "by_alias", "by_name") if name in names)


def from_pydantic_error(error: Any) -> PlainMismatch:
    """Convert the first error that Pydantic reports to a `PlainMismatch`."""
    if not hasattr(error, "errors"):
        return PlainMismatch(str(error))
    first = error.errors(include_url=False, include_context=False, include_input=False)[0]
    place = "".join(f"[{part}]" if type(part) is int else f".{part}" for part in first["loc"])
    return PlainMismatch(first["msg"], place)

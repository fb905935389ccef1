"""Plain values as the types that the code declares. Never guesses: what does not fit is `InvalidInput`.

msgspec does the work. What it does not know comes to `_read`: pydantic models, paths and the like, and
classes of `register_type`. What it refuses comes to `_read_parts`: unions of classes.
"""

from __future__ import annotations

import functools
import inspect
import re
import types
import typing
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raftoral.codec import pack, unpack
from raftoral.convert.annotations import signature_of
from raftoral.convert.classes import AS_STORED, BARE, custom_of, is_text
from raftoral.convert.hints import bare, has_fields, hints_of, type_text
from raftoral.convert.plain_encode import to_plain
from raftoral.errors import InvalidInput, UsageError
from raftoral.values import Money


def from_plain(value: object, kind: Any, at: str = "") -> Any:
    """Return stored ``value`` as the declared type ``kind``; `InvalidInput` names what does not fit.

    ``kind`` may be any type, `typing.Any`, None or `inspect.Parameter.empty`; the last three and
    plain containers leave the value alone. ``at`` is how messages call the value.
    """
    if kind is Any or kind is None or kind is inspect.Parameter.empty or kind is object:
        return value
    if type(value) is kind and kind in AS_STORED:
        return value
    try:
        return _read_model(kind, value) if hasattr(kind, "model_validate") else read_as(kind, value)
    except Misfit as misfit:
        place = (at + misfit.place).lstrip(".")
        raise InvalidInput(f"{place}: {misfit}" if place else str(misfit)) from None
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


def fits(kind: Any, value: object, at: str = "") -> str | None:
    """Return why a stored ``value`` does not come back as ``kind``, for people; None if it does."""
    try:
        from_plain(value, kind, at)
    except UsageError as error:
        return str(error)
    return None


def copied(value: Any) -> Any:
    """Return a storable ``value`` as it is read back where only its own parts say their types."""
    kind = type(value)
    if kind in AS_STORED:
        return value
    if isinstance(value, Mapping):
        return {key: copied(item) for key, item in value.items()}
    if kind in BARE:
        return kind(copied(item) for item in value)
    plain = unpack(pack(to_plain(value), floats=True))
    return plain if fits(kind, plain) else from_plain(plain, kind)


class Misfit(ValueError):
    """What does not fit, and where inside the value: ``.items[0].price``."""

    def __init__(self, reason: str, place: str = "") -> None:
        super().__init__(reason)
        self.place = place


_PLACE: Final = re.compile(r"(.*?)(?: - at (`key` in )?`\$(.*)`)?", re.DOTALL)
_NO_FIELD: Final = "There is no such field"
_STEP: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")


def read_as(kind: Any, value: object) -> Any:
    """Return a plain value as a type; `Misfit` if it does not fit."""
    try:
        return msgspec.convert(value, kind, dec_hook=_read, str_keys=True)
    except msgspec.ValidationError as error:
        found = _PLACE.fullmatch(str(error))
        assert found is not None, "it matches any text"
        steps = [name or n for name, n in _STEP.findall(found[3] or "")]
        if found[2]:
            steps.append("...")
        if "..." in steps:
            _find_keys(kind, value, steps, str(error))
        inner = error.__cause__
        place = "".join(f"[{step}]" if step.isdecimal() else f".{step}" for step in steps)
        raise Misfit(found[1], place + (inner.place if isinstance(inner, Misfit) else "")) from None
    except (TypeError, NameError) as refused:
        return _read_parts(kind, value, refused)


def _find_keys(kind: Any, value: Any, steps: list[str], message: str) -> None:
    """Put the keys of maps into the place of a mistake; msgspec has ``...`` for each.

    The first items of a map give the same mistake again if the wrong one is among them.
    """
    for at, step in enumerate(steps):
        if step != "...":
            continue
        items = [*_at(value, steps[:at]).items()]
        first = partial(_fails_with, kind, value, steps[:at], items, message)
        key, item = items[bisect_left(range(1, len(items)), True, key=first)]
        value = _with(value, steps[:at], {key: item})
        steps[at] = key


def _fails_with(
    kind: Any, value: Any, steps: list[str], items: list[Any], message: str, count: int
) -> bool:
    """Return whether a value is refused for the same reason if a map in it has its first items only."""
    try:
        some = _with(value, steps, dict(items[:count]))
        msgspec.convert(some, kind, dec_hook=_read, str_keys=True)
    except Exception as error:  # whatever the application's classes raise
        return str(error) == message
    return False


def _at(value: Any, steps: Sequence[str]) -> Any:
    for step in steps:
        value = value[int(step) if isinstance(value, list) else step]
    return value


def _with(value: Any, steps: Sequence[str], new: object) -> Any:
    """Return a copy of a value with ``new`` at a place."""
    if not steps:
        return new
    if isinstance(value, list):
        at = int(steps[0])
        return [*value[:at], _with(value[at], steps[1:], new), *value[at + 1 :]]
    return {**value, steps[0]: _with(value[steps[0]], steps[1:], new)}


def _read_parts(kind: Any, value: Any, refused: Exception) -> Any:
    """Read a type part by part that msgspec refuses: a union of classes or an unresolved name is in it."""
    kind = bare(kind)
    outer, parts = typing.get_origin(kind) or kind, typing.get_args(kind)
    classes = [typing.get_origin(each) or each for each in (kind, *parts)]
    if has_fields(type(value)) and type(value) in classes:
        return value  # An object inside raw data is not validated again.
    if outer in (typing.Union, types.UnionType):
        records = [part for part in parts if has_fields(part)]
        if not records:
            raise refused
        if isinstance(value, dict):
            return _read_one_of(records, value)
        others = tuple(part for part in parts if part not in records)
        if others:
            return read_as(typing.Union[others], value)  # noqa: UP007 - it has any number of them
    elif isinstance(value, list) and parts and outer in (list, set, frozenset, tuple, Sequence):
        each = parts if outer is tuple and parts[-1] is not Ellipsis else parts[:1] * len(value)
        if len(each) == len(value):
            items = [_read_in(part, value[n], f"[{n}]") for n, part in enumerate(each)]
            return items if outer is Sequence else outer(items)
    elif isinstance(value, dict) and outer in (dict, Mapping) and parts:
        return {
            read_as(parts[0], key): _read_in(parts[1], item, f".{key}")
            for key, item in value.items()
        }
    elif isinstance(value, dict) and hasattr(outer, "__dataclass_fields__"):
        hints = hints_of(outer)
        known = {name: item for name, item in value.items() if name in hints}
        fields = {name: _read_in(hints[name], item, f".{name}") for name, item in known.items()}
        try:
            signature_of(outer).bind(**fields)
        except TypeError as error:
            raise Misfit(str(error)) from None
        return kind(**fields)
    elif not has_fields(outer) and not parts:
        raise refused
    raise Misfit(f"Expected `{type_text(kind)}`, got `{type(value).__name__}`")


def _read_in(kind: Any, value: object, place: str) -> Any:
    try:
        return read_as(kind, value)
    except Misfit as misfit:
        raise Misfit(str(misfit), place + misfit.place) from None


def _read_one_of(kinds: Sequence[Any], value: dict[str, Any]) -> Any:
    """Return a map as the one class that it can be; a value that could be two of them is refused."""
    found, reasons = [], []
    for kind in kinds:
        try:
            found.append(read_as(kind, value))
        except Misfit as misfit:
            reasons.append(f"{type_text(kind)}{misfit.place}: {misfit}")
    # What is stored has all fields of its class, and no others.
    exact = [one for one in found if to_plain(one) == value] or found
    if len(exact) == 1:
        return exact[0]
    names = " and ".join(type_text(type(one)) for one in exact)
    raise Misfit(
        f"It could be {names}. Tell them apart by a field, such as `kind: Literal['card'] = 'card'`"
        if exact
        else "; ".join(reasons)
    )


def _read(kind: Any, value: Any) -> Any:
    """Return a plain value as a class that msgspec does not know."""
    custom = custom_of(kind)
    if custom is not None:
        return custom.read(read_as(custom.stored, value))
    if hasattr(kind, "model_validate"):
        return _read_model(kind, value)
    if isinstance(kind, type) and isinstance(value, kind):
        return value
    if is_text(kind) and type(value) is str:
        return kind(value)
    raise Misfit(
        f"Expected `{type_text(kind)}`, got `{type(value).__name__}`"
        + ("" if kind is Money or is_text(kind) else "; say how it is stored with `register_type`")
    )


def _read_model(kind: Any, value: Any) -> Any:
    """Return a plain value as a pydantic model, or as what has the same method."""
    known = _options(kind) if isinstance(kind, type) else ()
    try:
        return kind.model_validate(value, **{name: True for name in known if name[:3] == "by_"})
    except ValueError as error:
        if "strict" not in known:
            raise _misfit_of(error) from None
    # A strict model refuses the text of its own UUID, and one that forbids further fields its own computed
    # ones. What it would dump itself is taken all the same, and nothing else.
    options = {"strict": False, "extra": "ignore", "by_alias": True, "by_name": True}
    try:
        model = kind.model_validate(value, **{name: options[name] for name in known})
    except ValueError as error:
        raise _misfit_of(error) from None
    wrong = []
    for by_alias in (False, True):
        try:
            _check_held(to_plain(model.model_dump(by_alias=by_alias)), value)
        except Misfit as misfit:
            wrong.append(misfit)
        else:
            return model
    raise min(wrong, key=lambda misfit: str(misfit) == _NO_FIELD)


def _check_held(whole: Any, part: Any, place: str = "") -> None:
    """Refuse a ``part`` that is not the ``whole``; fields that have defaults may be missing."""
    if isinstance(whole, dict) and isinstance(part, dict):
        for name, item in part.items():
            if name not in whole:
                raise Misfit(_NO_FIELD, f"{place}.{name}")
            _check_held(whole[name], item, f"{place}.{name}")
    elif isinstance(whole, list) and isinstance(part, list) and len(whole) == len(part):
        for n, item in enumerate(part):
            _check_held(whole[n], item, f"{place}[{n}]")
    elif whole != part:
        raise Misfit(f"Expected `{type(whole).__name__}`, got `{type(part).__name__}`", place)


@functools.cache
def _options(kind: Any) -> tuple[str, ...]:
    """Return which options of ``model_validate`` this release of pydantic has."""
    names = signature_of(kind.model_validate).parameters
    return tuple(name for name in ("strict", "extra", "by_alias", "by_name") if name in names)


def _misfit_of(error: Any) -> Misfit:
    """Return what the first mistake is that pydantic reports, with its place."""
    if not hasattr(error, "errors"):
        return Misfit(str(error))
    first = error.errors(include_url=False, include_context=False, include_input=False)[0]
    place = "".join(f"[{part}]" if type(part) is int else f".{part}" for part in first["loc"])
    return Misfit(first["msg"], place)

"""Make an object of raw data, by reading each field as a parameter of its type is read.

*Raw data* is a value that is not yet of its declared type, such as a caller's ``{"at": "2026-01-31T10:00:00Z"}`` for a
dataclass with the field ``at: AwareDatetime``. A parameter of that type accepts the text. If msgspec converted the
whole dataclass, it would refuse it, since it has rules of its own for annotations.

So no library interprets a class here, except that Pydantic's classes validate themselves. The initializers that run are
those that msgspec would run, such as ``__post_init__``.

`raftoral.convert.tagged_decode` calls `construct`, and passes ``read``, which reads one field as its type. ``kind`` is
the declared class, and its `Layout` lists the fields. A *tag* on a stored value names the class that it had, so raw
data has none, or that of a tuple.

`construct_one_of` does the same for a union of classes, and decides which of them the data is meant for.
"""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert import raw
from raftoral.convert.classes import cached_by_type
from raftoral.convert.constraints import check_constraints, metadata_of
from raftoral.convert.generics import without_metadata
from raftoral.convert.hints import type_text
from raftoral.convert.inheritance import annotations_of
from raftoral.convert.layouts import REQUIRED, Layout, field_types
from raftoral.convert.places import ValueMismatch
from raftoral.convert.plain_encode import to_plain
from raftoral.convert.tagged_encode import Writer
from raftoral.convert.validators import (
    at_place,
    has_bare_checks,
    has_bare_validators,
    validate_once,
)
from raftoral.values.tagged import outer_tag

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_write: Final = Writer(lambda _value, _stored: None).write
"""Converts a value to its stored form, without checking that it would survive a round trip."""


def takes(layout: Layout, value: Any) -> bool:
    """Return whether a stored value is raw data from which `construct` makes an object."""
    # A tagged value with ``extra`` has more to restore than its data, such as the original keys of a map.
    is_raw = outer_tag(value) in ("", "$tuple") and getattr(value, "extra", None) is None
    # A *positional* class, such as a named tuple, is given as a list, and any other as a map.
    has_form = isinstance(value, list if layout.positional else dict)
    return is_raw and has_form and not hasattr(layout.kind, "__pydantic_validator__")


def construct(value: Any, kind: Any, layout: Layout, read: raw.Read) -> Any:
    """Return an object of the class ``kind``, or raise `ValueMismatch`."""
    data, kinds = _by_key(value, kind, layout), field_types(kind)
    # The fields as dataclasses or attrs describe them. A field with `init=False` is not passed to the constructor, so
    # the data may lack it. A `converter` is a function that attrs applies to the given value.
    library_fields = {each.name: each for each in _library_fields(layout.kind)}
    given = {}
    # The index locates an error in a list. That list may start with *constants*: fixed entries, such as the field by
    # which msgspec tells the structs of a union apart. `at_place` adds the location to a `ValueMismatch`.
    for index, field in enumerate(layout.fields, len(layout.constants)):
        name = field.attribute
        place = f"[{index}]" if layout.positional else f".{field.key}"
        if field.key in data:
            has_converter = getattr(library_fields.get(name), "converter", None)
            convert = _for_converter if has_converter else _read_field
            given[name] = at_place(place, convert, data[field.key], kinds[name], read)
        elif field.default is REQUIRED and getattr(library_fields.get(name), "init", True):
            raise ValueMismatch(f"Object missing required field `{field.key}`")
    # The values of the `InitVar`s, for `__post_init__`.
    arguments = []
    for name, (declared, default) in _init_variables(kind).items():
        if name not in data and default is dataclasses.MISSING:
            raise ValueMismatch(f"Object missing required field `{name}`")
        is_given = name in data
        arguments.append(
            at_place(f".{name}", _read_field, data[name], declared, read) if is_given else default
        )
    try:
        built = _initialize(layout, given, arguments)
    except (Exception, SystemExit) as error:  # The application's class may raise anything.
        # A `ValueError` or `TypeError` is how a class rejects data. For any other error, show its class too.
        prefix = "" if isinstance(error, ValueError | TypeError) else f"{type(error).__name__}: "
        raise ValueMismatch(f"{prefix}{error}") from None
    _check_initialized(built, library_fields, kinds)
    return built


def _check_initialized(
    built: Any, library_fields: Mapping[str, Any], kinds: Mapping[str, Any]
) -> None:
    """Check the fields that an initializer sets: those with ``init=False``, or with a converter."""
    for name, each in library_fields.items():
        if not each.init and not hasattr(built, name):
            raise ValueMismatch(f"Object missing required field `{name}`")
        if getattr(each, "converter", None):
            at_place(f".{name}", check_constraints, getattr(built, name), metadata_of(kinds[name]))


def _by_key(value: Any, kind: Any, layout: Layout) -> dict[str, Any]:
    """Return raw data by the keys of the class's library, after checking its constants and its unknown fields."""
    keys = [*layout.constants, *(each.key for each in layout.fields)]
    if not layout.positional:
        # A renamed field may be given under its earlier name.
        data = raw.with_keys(value, [kind])
    elif len(value) > len(keys) and (issubclass(layout.kind, tuple) or layout.forbids_extras):
        raise ValueMismatch(f"Expected `array` of length {len(keys)}, got {len(value)}")
    else:
        data = dict(zip(keys, value, strict=False))
    # The data may omit a constant, but must not contradict it.
    for key, tag in layout.constants.items():
        if data.get(key, tag) != tag:
            raise ValueMismatch(f"Invalid value {data[key]!r:.60}", f".{key}")
    is_struct = hasattr(layout.kind, "__struct_config__")
    if is_struct and layout.forbids_extras and (unknown := data.keys() - keys):
        raise ValueMismatch(f"Object contains unknown field `{min(unknown)}`")
    return data


def _library_fields(kind: Any) -> Sequence[Any]:
    """Return the fields of a dataclass or an attrs class; none for other classes."""
    if dataclasses.is_dataclass(kind):
        return dataclasses.fields(kind)
    return getattr(kind, "__attrs_attrs__", ())


@cached_by_type
def _init_variables(kind: Any) -> dict[str, tuple[Any, Any]]:
    """Return the type and the default of each `InitVar` of a dataclass, in the order of its ``__post_init__``."""
    hints = annotations_of(kind)
    fields = getattr(getattr(kind, "__origin__", kind), "__dataclass_fields__", {})
    return {
        name: (getattr(hints[name], "type", Any), field.default)
        for name, field in fields.items()
        if hints[name] is dataclasses.InitVar or isinstance(hints[name], dataclasses.InitVar)
    }


def _read_field(value: Any, kind: Any, read: raw.Read) -> Any:
    """Read a field of raw data, after the constraints and validators in its annotation."""
    # *Bare* checks are those in the annotation itself, as in `Annotated[int, Field(gt=0)]`, and not those inside a
    # nested class. They need Python values, which `raw.prepare` makes of the stored ones.
    if has_bare_checks(kind):
        validated = validate_once(raw.prepare(value, kind, read), kind)
        # Unlike a constraint, a validator may change the value. `read` takes stored values, so write the result back.
        if has_bare_validators(kind):
            try:
                value = _write(validated)
            except ValueMismatch:
                return validated  # It has no stored form, as a `re.Pattern`.
    return read(value, without_metadata(kind))


def _for_converter(value: Any, kind: Any, read: raw.Read) -> Any:
    """Read a field that has a converter of attrs.

    With ``count: int = field(converter=int)``, the text "5" is no `int`, but the converter accepts it. So data that
    cannot be read as the field's type is passed on, and the converter decides.
    """
    with suppress(ValueMismatch):
        return read(value, without_metadata(kind))
    return raw.prepare(value, kind, read)


def _initialize(layout: Layout, given: dict[str, Any], arguments: list[Any]) -> Any:
    """Build an object, and run its initializer. A hand-written ``__init__`` may take anything, so it is not called."""
    kind = layout.kind
    # A named tuple. `layout.build` makes an object from its fields without running any initializer. Its other arguments
    # (unset fields, extras and other attributes) are empty in this module.
    if issubclass(kind, tuple) and not dataclasses.is_dataclass(kind):
        fields = {each.key: given.get(each.key, each.default) for each in layout.fields}
        return layout.build(fields, (), {}, {})
    if hasattr(kind, "__attrs_attrs__"):
        return _initialize_attrs(layout, given)
    # What remains besides dataclasses, such as a msgspec struct, has a constructor from its library.
    if not dataclasses.is_dataclass(kind):
        return kind(**given)
    # For a dataclass, do what its generated `__init__` does: fill in defaults, set fields, call `__post_init__`.
    for field in dataclasses.fields(kind):
        if field.name not in given and field.default_factory is not dataclasses.MISSING:
            given[field.name] = field.default_factory()
        elif field.name not in given and field.default is not dataclasses.MISSING:
            given[field.name] = field.default
    names = (each.attribute for each in layout.fields)
    built = layout.build({name: given[name] for name in names if name in given}, (), {}, {})
    if hasattr(built, "__post_init__"):
        built.__post_init__(*arguments)
    return built


def _initialize_attrs(layout: Layout, given: dict[str, Any]) -> Any:
    """Build an object of an attrs class with the initializer that attrs has generated, which runs its converters."""
    fields = [each for each in layout.kind.__attrs_attrs__ if each.name in given]
    built = layout.build({}, (), {}, {})
    # Find the nearest class that attrs has processed. If attrs was not to write its `__init__`, it has named the
    # generated one `__attrs_init__`.
    members = next(vars(each) for each in layout.kind.__mro__ if "__attrs_attrs__" in vars(each))
    initialize = members.get("__attrs_init__") or members["__init__"]
    initialize(built, **{each.alias: given[each.name] for each in fields if each.init})
    for each in fields:
        # The constructor takes no such field. Set it from the data, unless `__attrs_post_init__` may have set it.
        if not each.init and not (layout.has_post_init and hasattr(built, each.name)):
            object.__setattr__(built, each.name, given[each.name])
    return built


def construct_one_of(value: Any, records: Sequence[Any], read: raw.Read) -> Any:
    """Read raw data as the only class that it fits, or else as the only one that has exactly its fields."""
    matches, errors = [], []
    for kind in records:
        try:
            matches.append(read(value, kind))
        except ValueMismatch as error:
            errors.append(error)
    if not matches:
        raise _refusal(records, errors)
    if len(matches) > 1:
        # Prefer a class that gives back exactly this data, and then one that has exactly these keys.
        plain = [(each, to_plain(each)) for each in matches]
        matches = (
            [each for each, data in plain if data == value]
            or [each for each, data in plain if type(data) is dict and data.keys() == value.keys()]
            or matches
        )
    if len(matches) == 1:
        return matches[0]
    names = " and ".join(type_text(type(each)) for each in matches)
    raise ValueMismatch(
        f"It could be {names}. Tell them apart by a field, such as `kind: Literal['card'] = 'card'`"
    )


def _refusal(records: Sequence[Any], errors: list[ValueMismatch]) -> ValueMismatch:
    """Return the error of the only class that has refused a field's value, or else the reasons of all classes."""
    # An error with a `place` is about a field's value. One without is about the whole, as for a missing field.
    closest = [each for each in errors if each.place] or errors
    if len(closest) == 1:
        return closest[0]
    pairs = zip(records, errors, strict=True)
    return ValueMismatch(
        "; ".join(f"{type_text(kind)}{it.place}: {it.reason}" for kind, it in pairs)
    )

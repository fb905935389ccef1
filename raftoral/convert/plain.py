"""Value conversion for `.rwf` workflows, and for runs started by release 0.3 or earlier.

Their histories hold plain data: sorted keys, timestamps in UTC and whole milliseconds, and objects as their
serializers dump them. Validators run on every read. Replay must reproduce all of this, so do not change the
behaviour of this module, even to fix a flaw.
"""

# ruff: noqa: D102 - the methods are documented in `Values`
from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack, pack_value, unpack
from raftoral.convert.classes import AS_STORED, BARE
from raftoral.convert.exact import Values
from raftoral.convert.hints import ALL_OR_NOTHING
from raftoral.convert.json import relaxed
from raftoral.convert.layouts import is_default, layout_of
from raftoral.convert.plain_decode import copied, fits, from_plain
from raftoral.convert.plain_encode import check_declared, to_plain
from raftoral.errors import InvalidInput
from raftoral.tagged import IMPLIED, equivalent, flat, tagged

if TYPE_CHECKING:
    from raftoral.values import Value

SUBSETS_MAX: Final = 200_000
"""Maximum number of field subsets to try as the newly added fields, when only a call's digest was recorded."""
FORMS_MAX: Final = 2_000
"""Maximum number of subsets of the right size to compare."""

_Optional: TypeAlias = dict[frozenset[str], dict[str, bytes]]
"""The packed defaults of possibly new fields, for each class. A class is identified by its set of stored keys."""


class PlainValues(Values):
    """`Values` without tags. Values from clients or child runs of later releases are stripped of their tags."""

    def data(self, value: object, at: str = "") -> Value:
        plain: Any = value if type(value) in AS_STORED else flat(to_plain(value), dump=to_plain)
        return plain  # type: ignore[no-any-return]

    def fields(self, record: Any) -> Value:
        return self.data(record)

    def stored(self, value: object, kind: Any, at: str = "") -> Value:
        plain = self.data(relaxed(self.data(value), kind, at))
        from_plain(plain, kind, at)
        return plain

    def payload(self, value: object, kinds: Sequence[Any], at: str) -> Value:
        plain = self.data(value)
        # Prefer the unconverted value: a string that would also parse as a duration stays a string.
        if any(fits(kind, plain) is None for kind in kinds):
            return plain
        last_error = InvalidInput(f"{at} takes nothing")
        for kind in kinds:
            try:
                converted: Value = relaxed(plain, kind, at)
            except InvalidInput as error:
                last_error = error
                continue
            if (reason := fits(kind, converted, at)) is None:
                return converted
            last_error = InvalidInput(reason)
        raise last_error

    def result(self, value: object, kind: Any) -> Value:
        plain = self.data(value)
        if type(plain) not in AS_STORED:
            data = pack_value(plain, floats=self.allows_floats(kind))
            check_declared(value, Any if kind is None else kind)
            plain = unpack(data)
        from_plain(plain, kind)
        return plain

    def end(self, value: object, kind: Any) -> Value:
        return self.data(value)

    def cell(self, value: object, kind: Any, *, declared: bool) -> tuple[Value, object]:
        plain = stored = self.data(value)
        if type(plain) not in AS_STORED:
            floats = self.allows_floats(kind)
            packed = pack({"value": plain}, floats=floats, bytes_max=2**31)
            stored = unpack(packed)["value"]  # type: ignore[call-overload, index]
        if value is None:
            return plain, None
        if kind is type(None):
            return plain, copied(value)
        held = from_plain(stored, kind)
        # A bare container declares no element type, so each element is read back as its own class.
        return plain, kind(copied(value)) if kind in BARE else held

    def unchecked(self, given: Value) -> Value:
        return given

    def progress(self, details: object) -> Value:
        return self.data(details)

    def allows_floats(self, kind: Any) -> bool:
        """Return whether the type declares a float. The result of an activity called by name may always hold one."""
        return kind is None or ALL_OR_NOTHING.mentions_float(kind)

    def read(self, stored: Value, kind: Any, at: str = "") -> Any:
        return from_plain(stored if type(stored) in AS_STORED else flat(stored), kind)

    def taken(self, stored: Value, kind: Any, at: str = "") -> Any:
        return self.read(stored, kind)

    def arguments(self, args: Sequence[object], kwargs: dict[str, object]) -> tuple[Value, Value]:
        return [[*map(self.data, args)], {name: self.data(kwargs[name]) for name in kwargs}], None

    # -------------------------------------------------------------- fields added after the recording
    def alike(self, stored: Value, recorded: Value, source: object) -> bool:
        optional = _defaulted_fields(source)
        return bool(optional) and equivalent(_mark_defaults(stored, optional), recorded)

    def earlier_forms(
        self, args: Sequence[object], kwargs: dict[str, object], excess: int
    ) -> Iterator[Value]:
        stored, optional = self.arguments(args, kwargs)[0], _defaulted_fields([args, kwargs])
        sizes: dict[tuple[frozenset[str], str], int] = {}
        slack = 0
        for record in _records(stored, optional):
            keys = frozenset(record)
            slack += 2 * (len(keys) > 15)  # A map with 16 or more keys has a longer header.
            for key, default in optional[keys].items():
                if pack(record[key], floats=True) != default:
                    sizes[keys, key] = -1
                elif sizes.get((keys, key), 0) >= 0:
                    sizes[keys, key] = sizes.get((keys, key), 0) + len(pack(key)) + len(default)
        fields = [field for field, size in sizes.items() if 0 < size <= excess]
        candidates = (
            subset
            for subset in islice(_subsets(fields), SUBSETS_MAX)
            if excess - slack <= sum(map(sizes.__getitem__, subset)) <= excess
        )
        return (_without_fields(stored, {*subset}) for subset in islice(candidates, FORMS_MAX))


PLAIN_VALUES: Final = PlainValues()


def _defaulted_fields(source: object) -> _Optional:
    """Return the fields of the objects in ``source`` that hold their constant default, last field first."""
    found: _Optional = {}
    seen: set[type] = set()
    pending: list[Any] = [source]
    for value in pending:
        layout = layout_of(type(value))
        if layout is None:
            if isinstance(value, Mapping):
                pending += value.values()
            elif isinstance(value, (list, tuple, set, frozenset)):
                pending += value
            continue
        pending += [getattr(value, field.attribute, None) for field in layout.fields]
        if type(value) not in seen and isinstance(plain := to_plain(value), dict):
            seen.add(type(value))
            found.setdefault(frozenset(plain), {}).update(
                (field.key, pack(plain[field.key], floats=True))
                for field in reversed(layout.fields)
                if field.key in plain and is_default(getattr(value, field.attribute), field.default)
            )
    return {keys: defaults for keys, defaults in found.items() if defaults}


def _records(stored: Any, optional: _Optional) -> Iterator[dict[str, Any]]:
    if isinstance(stored, dict):
        if frozenset(stored) in optional:
            yield stored
        stored = [*stored.values()]
    for item in stored if isinstance(stored, list) else ():
        yield from _records(item, optional)


def _subsets(fields: list[Any]) -> Iterator[Sequence[Any]]:
    """Yield subsets of fields, most likely first: new fields are usually few and adjacent."""
    for start, end in combinations(range(len(fields) + 1), 2):
        yield fields[start:end]
    for count in range(2, len(fields)):
        yield from combinations(fields, count)


def _without_fields(stored: Any, fields: set[tuple[frozenset[str], str]]) -> Any:
    if isinstance(stored, dict):
        keys = frozenset(stored)
        return {
            key: _without_fields(item, fields)
            for key, item in stored.items()
            if (keys, key) not in fields
        }
    return (
        [_without_fields(item, fields) for item in stored] if isinstance(stored, list) else stored
    )


def _mark_defaults(stored: Any, optional: _Optional) -> Any:
    """Return plain data with `IMPLIED` marks on the fields that hold their defaults."""
    if isinstance(stored, dict):
        defaults = optional.get(frozenset(stored), {})
        marks = bytes(
            IMPLIED * (key in defaults and pack(item, floats=True) == defaults[key])
            for key, item in stored.items()
        )
        return tagged(
            "", {key: _mark_defaults(item, optional) for key, item in stored.items()}, marks
        )
    return (
        [_mark_defaults(item, optional) for item in stored] if isinstance(stored, list) else stored
    )

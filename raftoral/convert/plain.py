"""Value conversion for `.rwf` workflows, and for runs started by release 0.3 or earlier.

Their histories hold plain data: sorted keys, timestamps in UTC and whole milliseconds, and objects as their
serializers dump them. Validators run on every read. Replay must reproduce all of this, so do not change the
behaviour of this module, even to fix a flaw.

A replay compares each call with the recorded one. If `Order` has gained ``note: str = ""`` since, the call has one more
key, and plain data does not show that it holds a default. The second half of this file finds such fields from the
original objects, and compares without them.

`.rwf` is Raftoral's own workflow language. `PlainValues` overrides `raftoral.convert.exact.Values`, whose stored
values carry *tags* that name their original classes. ``kind`` is a declared type, and ``at`` is a value's name in
error messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack, pack_value, unpack
from raftoral.convert.classes import BARE_CONTAINERS, PRIMITIVE_TYPES
from raftoral.convert.exact import Values
from raftoral.convert.hints import ALL_OR_NOTHING
from raftoral.convert.json import coerce_strings
from raftoral.convert.layouts import is_default, layout_of
from raftoral.convert.plain_decode import copy_value, find_mismatch, from_plain
from raftoral.convert.plain_encode import check_declared, to_plain
from raftoral.convert.sizes import check_size
from raftoral.errors import InvalidInput
from raftoral.values.tagged import IMPLIED, flatten, is_equivalent, tagged

if TYPE_CHECKING:
    from raftoral.values import Value

SUBSETS_MAX: Final = 200_000
"""Maximum number of field subsets to try as the newly added fields, when only a call's digest was recorded."""
FORMS_MAX: Final = 2_000
"""Maximum number of subsets of the right size to compare."""

_DefaultsByClass: TypeAlias = dict[frozenset[str], dict[str, bytes]]
"""The packed defaults of possibly new fields, for each class. A class is identified by its set of stored keys."""


class PlainValues(Values):
    """`Values` without tags. Values from clients or child runs of later releases are stripped of their tags."""

    is_exact = False

    def encode(self, value: object, at: str = "") -> Value:
        """Return a value as plain data, without checking it against a type."""
        if type(value) in PRIMITIVE_TYPES:
            return value  # type: ignore[return-value]
        check_size(value, with_hidden=False)
        return flatten(to_plain(value), dump=to_plain)  # type: ignore[no-any-return]

    def fields(self, record: Any) -> Value:
        """Return the fields of a stored object as plain data, for use as a workflow's arguments."""
        return self.encode(record)

    def encode_as(self, value: object, kind: Any, at: str = "") -> Value:
        """Return a value as plain data, after coercing its strings and checking that it can be read as ``kind``."""
        # `coerce_strings` works on plain data. It turns "1h" into a `timedelta` where `kind` declares one, and its
        # result is encoded again.
        plain = self.encode(coerce_strings(self.encode(value), kind, at))
        from_plain(plain, kind, at)
        return plain

    def encode_payload(self, value: object, kinds: Sequence[Any], at: str) -> Value:
        """Return a message as plain data that can be read as one of ``kinds``."""
        plain = self.encode(value)
        # Prefer the unconverted value: a string that would also parse as a duration stays a string.
        if any(find_mismatch(kind, plain) is None for kind in kinds):
            return plain
        last_error = InvalidInput(f"{at} takes nothing")
        for kind in kinds:
            try:
                converted: Value = coerce_strings(plain, kind, at)
            except InvalidInput as error:
                last_error = error
                continue
            if (reason := find_mismatch(kind, converted, at)) is None:
                return converted
            last_error = InvalidInput(reason)
        raise last_error

    def encode_result(self, value: object, kind: Any) -> Value:
        """Return an activity's result as plain data, after checking that it can be read as ``kind``."""
        plain = self.encode(value)
        if type(plain) not in PRIMITIVE_TYPES:
            # Pack and unpack the value, to get what a replay will read. Packing refuses what cannot be stored.
            data = pack_value(plain, floats=self.allows_floats(kind))
            # Refuse what would come back as another type, such as a set without a declared type.
            check_declared(value, Any if kind is None else kind)
            plain = unpack(data)
        from_plain(plain, kind)
        return plain

    def encode_run_result(self, value: object, kind: Any) -> Value:
        """Return a run's result as plain data. It is not checked against ``kind``."""
        return self.encode(value)

    def encode_checkpoint(
        self, value: object, kind: Any, *, declared: bool
    ) -> tuple[Value, object]:
        """Return a checkpoint's value as plain data, and the copy that the workflow continues with."""
        plain = stored = self.encode(value)
        if type(plain) not in PRIMITIVE_TYPES:
            floats = self.allows_floats(kind)
            # Pack and unpack the value, so that the workflow continues with what a replay will read. The size is
            # practically unlimited here.
            packed = pack({"value": plain}, floats=floats, bytes_max=2**31)
            stored = unpack(packed)["value"]  # type: ignore[call-overload, index]
        if value is None:
            return plain, None
        # An undeclared `kind` is the class of the checkpoint's first value. If that was None, there is no type to read
        # the value as.
        if kind is type(None):
            return plain, copy_value(value)
        restored = from_plain(stored, kind)
        # A bare container, such as `list` without `[Item]`, would come back from `from_plain` with maps in place of its
        # objects. So copy the original items instead.
        return plain, kind(copy_value(value)) if kind in BARE_CONTAINERS else restored

    def mark_unchecked(self, given: Value) -> Value:
        """Return an input unchanged: plain data is validated on every read anyway."""
        return given

    def encode_heartbeat(self, details: object) -> Value:
        """Return heartbeat details as plain data."""
        return self.encode(details)

    def allows_floats(self, kind: Any) -> bool:
        """Return whether the type declares a float. The result of an activity called by name may always hold one."""
        # Such an activity has the `kind` None. `ALL_OR_NOTHING` reads annotations as release 0.3 did: if one of a
        # class cannot be resolved, all count as `Any`.
        return kind is None or ALL_OR_NOTHING.mentions_float(kind)

    def read(self, stored: Value, kind: Any, at: str = "") -> Any:
        """Strip any tags from a stored value, and convert it to ``kind``."""
        return from_plain(stored if type(stored) in PRIMITIVE_TYPES else flatten(stored), kind)

    def read_unchecked(self, stored: Value, kind: Any, at: str = "") -> Any:
        """Same as `read`, which always validates."""
        return self.read(stored, kind)

    def fingerprint(self, args: Sequence[object], kwargs: dict[str, object]) -> tuple[Value, Value]:
        """Return the form in which a call's arguments are compared, and None: there is no second form."""
        # `Values` has two forms, without and with the fields that hold their defaults. Plain data cannot tell those.
        plain_args = [*map(self.encode, args)]
        plain_kwargs = {name: self.encode(kwargs[name]) for name in kwargs}
        return [plain_args, plain_kwargs], None

    # -------------------------------------------------------------- fields added after the recording
    def is_equivalent(self, stored: Value, recorded: Value, source: object) -> bool:
        """Return whether the stored form of ``source`` equals ``recorded``, apart from fields at their defaults."""
        defaults_by_class = _defaulted_fields(source)
        return bool(defaults_by_class) and is_equivalent(
            _mark_defaults(stored, defaults_by_class), recorded
        )

    def earlier_fingerprints(
        self, args: Sequence[object], kwargs: dict[str, object], added_bytes: int
    ) -> Iterator[Value]:
        """Yield what `fingerprint` may have returned before classes gained fields that take ``added_bytes``.

        A history may hold only the digest and size of a call, so the new fields must be guessed. A candidate is a
        field that holds its default in every object of its class. Each subset of candidates whose packed size
        matches is removed in turn, and the caller compares the digests.
        """
        stored, _ = self.fingerprint(args, kwargs)
        defaults_by_class = _defaulted_fields([args, kwargs])
        # The bytes that each (class, key) adds to the call, in all objects of the class together.
        sizes: dict[tuple[frozenset[str], str], int] = {}
        # The fields in which some object has another value than the default.
        ruled_out: set[tuple[frozenset[str], str]] = set()
        header_bytes = 0
        for record in _records(stored, defaults_by_class):
            keys = frozenset(record)
            # In MessagePack, a map with 16 or more keys has 2 more bytes of header. New fields may have caused that.
            if len(keys) >= 16:
                header_bytes += 2
            for key, default in defaults_by_class[keys].items():
                field = keys, key
                if pack(record[key], floats=True) != default:
                    ruled_out.add(field)
                elif field not in ruled_out:
                    sizes[field] = sizes.get(field, 0) + len(pack(key)) + len(default)
        fields = [
            field for field, size in sizes.items() if field not in ruled_out and size <= added_bytes
        ]
        # The subsets whose sizes add up to `added_bytes`, less up to `header_bytes` that the longer headers explain.
        candidates = (
            subset
            for subset in islice(_subsets(fields), SUBSETS_MAX)
            if added_bytes - header_bytes <= sum(map(sizes.__getitem__, subset)) <= added_bytes
        )
        return (_without_fields(stored, {*subset}) for subset in islice(candidates, FORMS_MAX))


class RwfValues(PlainValues):
    """The values of `.rwf` workflows, whose own types say what a result is read as."""

    def encode_result(self, value: object, kind: Any) -> Value:
        """Return an activity's result as plain data. Sets, ids and the like need no annotation to be read back."""
        if kind is not None or type(value) in PRIMITIVE_TYPES:
            return super().encode_result(value, kind)
        plain = self.encode(value)
        try:
            return unpack(pack_value(plain, floats=True))
        except InvalidInput:
            return unpack(pack_value(self._without_deques(plain), floats=True))

    def _without_deques(self, plain: Any) -> Any:
        """Convert the deques in a value to lists.

        `to_plain` leaves a deque as it is, and packing then refuses it. Old histories depend on that refusal, so
        `to_plain` cannot change.
        """
        if isinstance(plain, deque):
            plain = self.encode([*plain])
        if isinstance(plain, dict):
            return {key: self._without_deques(each) for key, each in plain.items()}
        return [*map(self._without_deques, plain)] if isinstance(plain, list) else plain


PLAIN_VALUES: Final = PlainValues(validating=False)
RWF_VALUES: Final = RwfValues(validating=False)


def _defaulted_fields(source: object) -> _DefaultsByClass:
    """Return the fields that hold their default, in the first object of each class that is found in ``source``.

    For ``Order(id=1, note="")``, that is ``{frozenset({"id", "note"}): {"note": pack("")}}``. The last field comes
    first, since new fields are usually added at the end.
    """
    by_class: _DefaultsByClass = {}
    seen: set[type] = set()
    pending: list[Any] = [source]
    # Visit every part of `source`. The list grows meanwhile.
    for value in pending:
        # A layout lists the fields of a dataclass, a model or the like. Other classes have none.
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
            by_class.setdefault(frozenset(plain), {}).update(
                (field.key, pack(plain[field.key], floats=True))
                for field in reversed(layout.fields)
                if field.key in plain and is_default(getattr(value, field.attribute), field.default)
            )
    return {keys: defaults for keys, defaults in by_class.items() if defaults}


def _records(stored: Any, defaults_by_class: _DefaultsByClass) -> Iterator[dict[str, Any]]:
    """Yield the maps in plain data whose keys are those of a class with possibly new fields."""
    if isinstance(stored, dict):
        if frozenset(stored) in defaults_by_class:
            yield stored
        stored = [*stored.values()]
    for item in stored if isinstance(stored, list) else ():
        yield from _records(item, defaults_by_class)


def _subsets(fields: list[Any]) -> Iterator[Sequence[Any]]:
    """Yield subsets of fields, most likely first: new fields are usually few and adjacent."""
    # First every run of adjacent fields, and then the other combinations. Some are yielded twice.
    for start, end in combinations(range(len(fields) + 1), 2):
        yield fields[start:end]
    for count in range(2, len(fields)):
        yield from combinations(fields, count)


def _without_fields(stored: Any, fields: set[tuple[frozenset[str], str]]) -> Any:
    """Return a copy of plain data without ``fields``, each given as (keys of its class, its own key)."""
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


def _mark_defaults(stored: Any, defaults_by_class: _DefaultsByClass) -> Any:
    """Return plain data with default-valued fields flagged `IMPLIED`, so that comparisons ignore their absence."""
    if isinstance(stored, dict):
        defaults = defaults_by_class.get(frozenset(stored), {})
        marks = bytes(
            IMPLIED if key in defaults and pack(item, floats=True) == defaults[key] else 0
            for key, item in stored.items()
        )
        items = {key: _mark_defaults(item, defaults_by_class) for key, item in stored.items()}
        # The empty tag names no class. It only lets the map carry `marks`, one byte of flags for each key.
        return tagged(tag="", payload=items, extra=marks)
    return (
        [_mark_defaults(item, defaults_by_class) for item in stored]
        if isinstance(stored, list)
        else stored
    )

"""Carries the arguments of a deferred call to the function of its step, and the step's result to the model.

A tool of an agent may *defer* its call, and the workflow then runs a function for it as a step
(`raftoral.agents.running`).

A tool takes an `Order` whose validator turns 5 euros into 500 cents, and a person approves the 500. If the order
travelled as JSON, the step would validate it again, and pay 50,000. Serializers would also mask or drop fields. So
arguments travel in their *stored form*: plain data with *tags* that name the classes (`raftoral.values.tagged`), from
which objects are rebuilt without their validators. A *record* is a model or a dataclass in that form.

The step's function may declare another class than the tool. That class must be built from *raw data*, without the tags
of classes. It gets the tool's values under the keys that the approver saw, such as the alias ``orderId``. Building it
runs its validators, so the result is compared with what was given (`_keeps`). It is refused if a value has changed, or
if one was dropped while another field took its default.

`EXACT_VALUES.encode` turns an object into the stored form, and `EXACT_VALUES.read` turns that into an object of a given
type. `tagged` gives data a tag, and `outer_tag` returns it, or "". A tag's first character is its kind, such as
`RECORD`. `read_argument` converts data to the type that a function declares for a parameter.

The file has the packing and the reading of arguments, then the comparisons, and last the text of a step's result.
"""

from __future__ import annotations

import json
import re
from collections import deque
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast, get_origin

import pydantic_core

from raftoral.agents.members import members_of
from raftoral.codec import pack_value, unpack_trusted
from raftoral.convert import EXACT_VALUES, Unreadable, from_json, hints_of, to_json
from raftoral.convert.arguments import binds, map_arguments, read_argument
from raftoral.convert.layouts import layout_of
from raftoral.convert.validators import checked_annotations, nested_types
from raftoral.errors import InvalidInput, UsageError
from raftoral.values.tagged import (
    BUILTIN,
    FOREIGN,
    HIDDEN,
    RECORD,
    JsonNumber,
    Tagged,
    outer_tag,
    remove_outer_tag,
    tagged,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_SETS: Final = ("$set", "$frozenset")
"""The tags of the lists that stand for sets."""
_AMOUNT: Final = re.compile(r"(?<!\S)\W?(\d+\.\d+)(?!\S)")
"""Matches a word that is a number with a decimal point, perhaps after a symbol: ``5.00`` or ``$5.00``."""


def pack_arguments(args: Mapping[str, Any]) -> bytes:
    """Return the stored form of a call's arguments. Raises `InvalidInput` for one that has none.

    Usually that is a map of the arguments. But an approver may see an argument under other keys, such as aliases. The
    result is then a record with an additional first field, which displays hide, and which has those forms: ``{"~order":
    {"order": {"orderId": 7}}, "order": Order(order_id=7)}``.
    """
    stored = {name: EXACT_VALUES.encode(value, name) for name, value in args.items()}
    # Each argument as raw data: `data` has its fields' names, and `shown` the keys that the approver saw.
    data = {name: _without_classes(each) for name, each in stored.items()}
    shown = {name: _with_shown_keys(data[name], value) for name, value in args.items()}
    shown_otherwise = {
        name: each for name, each in shown.items() if each is not data[name] and each != data[name]
    }
    if not shown_otherwise:
        return pack_value(stored)
    # The additional field must not collide with an argument, so its name is longer than that of any.
    unused_name = f"~{max(stored, key=len)}"
    # A record has one byte of flags for each field. This one byte marks the first field as `HIDDEN`.
    flags = bytes([HIDDEN])
    return pack_value(tagged(f"{RECORD}Arguments", {unused_name: shown_otherwise, **stored}, flags))


def read_arguments(function: Callable[..., Any], packed: bytes) -> dict[str, Any]:
    """Return packed arguments as the types that a function declares. Raises `InvalidInput` if one does not fit."""
    unpacked = cast("dict[str, Any]", unpack_trusted(packed))
    stored = dict(unpacked)
    # In a record, the first field has the forms that the approver saw; see `pack_arguments`.
    shown = stored.pop(next(iter(stored))) if _is_record(unpacked) else {}
    # For each argument, the pair (stored form, form that the approver saw), which `_read` takes.
    forms = {name: (each, shown.get(name, _without_classes(each))) for name, each in stored.items()}
    if not binds(function, (), stored):
        # The arguments do not match the signature, so their types are unknown. Either a decorator supplies the missing
        # ones, or the call will raise an error that says what is wrong.
        return {name: EXACT_VALUES.read(shown.get(name, it), Any) for name, it in stored.items()}
    # `map_arguments` applies the lambda to each argument, with the name of its parameter.
    _, kwargs = map_arguments(function, (), forms, lambda each, name: _read(function, name, *each))
    return kwargs


def needs_class(value: Any) -> bool:
    """Return whether a value has an object that would change if its own class were built from its raw data."""
    members = members_of(value)
    if members is None or isinstance(value, dict | list):
        items = value if isinstance(value, tuple | set | frozenset | deque) else ()
        return any(map(needs_class, members.values() if members else items))
    return _changes_when_rebuilt(value)


def _changes_when_rebuilt(value: Any) -> bool:
    """Return whether validating an object's own data changes it, as when 500 cents become 50,000."""
    # The validators are the application's. If they raise anything for that data, nobody gets a wrong value.
    with suppress(Exception):
        data = _without_classes(EXACT_VALUES.encode(value))
        again = EXACT_VALUES.read_unchecked(_with_shown_keys(data, value), type(value))
        return not _keeps(_public(value), _public(again))
    return False


def _public(value: Any) -> Any:
    """Return the raw data of an object, without the private attributes of a model, which no data can set."""
    private = getattr(value, "__pydantic_private__", None) or ()
    data = _without_classes(EXACT_VALUES.encode(value))
    return {key: it for key, it in data.items() if key not in private} if private else data


def check_classes(tool: str, function: Callable[..., Any], needs: Mapping[str, bool]) -> None:
    """Raise `UsageError` if a function declares no class for an argument that `needs_class`, as ``needs`` says.

    It would get a `dict`, and a step or a child to which it passes that would validate it for the second time.
    """
    kinds: Mapping[str, Any] = dict.fromkeys(needs, Any)
    if binds(function, (), needs):
        hints = hints_of(function)
        _, kinds = map_arguments(function, (), needs, lambda _, name: hints.get(name, Any))
    for name, kind in kinds.items():
        if needs[name] and not _has_class_with_fields(kind):
            raise UsageError(
                f"the function for {tool!r} in `tools` declares no class for `{name}`, so it would get plain data, "
                f"which changes if it is validated again. Annotate `{name}` with the tool's type, in a `def` that "
                "has this parameter"
            )


def _has_class_with_fields(kind: Any) -> bool:
    """Return whether a type includes a class such as a model or a dataclass, as ``list[Order] | None`` does."""
    classes = [get_origin(each) or each for each in nested_types(kind, in_records=False)]
    return any(map(layout_of, classes))


def _read(function: Callable[..., Any], name: str, stored: Any, shown: Any) -> Any:
    """Return one argument as the type that the function declares. Raises `InvalidInput` if that would change it.

    It tries the ``stored`` form first, and then raw data, starting with the form that the approver was ``shown``.
    """
    try:
        value = read_argument(function, stored, name)
        # `_keeps` trusts an object of the tool's own class, whose validators do not run again. But a validator in the
        # annotation, as in `Annotated[Order, AfterValidator(...)]`, does run. For such a parameter, remove the class
        # from the data, so that `_keeps` compares its fields.
        is_checked = name in checked_annotations(function)
        if _has_data(value, _without_classes(stored) if is_checked else stored):
            return value
        refusal = f"{name}: its declared type would change or drop a value"
    except InvalidInput as error:
        # Keep only the path at the start of the message, since the rest may quote a field that must stay hidden.
        refusal = f"{str(error).partition(': ')[0]}: its value does not fit the declared type"
    # The stored form was refused, as when the function declares another class than the tool. Try raw data. Each try may
    # convert differently, but its result must still have the data that the approver saw.
    for form in _raw_forms(shown, _without_classes(stored)):
        with suppress(InvalidInput):
            value = read_argument(function, form, name)
            if _has_data(value, shown):
                return value
    raise InvalidInput(
        f"{refusal}. The function of a step gets what its tool got, which is already validated. Declare "
        f"the class of that value for `{name}`, such as the tool's model, or a plain `int`, `str` or `dict` in place "
        "of a type with validators"
    )


def _raw_forms(*values: Any) -> Iterator[Any]:
    """Yield the forms in which a declared type may accept each value.

    Those are the value itself; its JSON, in which a date is a text, for example; and that JSON with 3 in place of 3.0.
    """
    for value in values:
        yield value
        yield (data := from_json(to_json(value)))
        yield _with_integers(data)


def _with_integers(data: Any) -> Any:
    """Return JSON data with an `int` for each whole number that was written with a fraction, such as 3.0."""
    if isinstance(data, dict):
        return {key: _with_integers(item) for key, item in data.items()}
    if isinstance(data, list):
        return [*map(_with_integers, data)]
    is_whole = type(data) is JsonNumber and float(data).is_integer()
    return int(Decimal(str(data))) if is_whole else data


def _with_shown_keys(data: Any, value: Any) -> Any:
    """Return the raw ``data`` of a value with the keys of its JSON: aliases, and what its serializers add."""
    dump = partial(pydantic_core.to_json, value, bytes_mode="base64", serialize_unknown=True)
    if not isinstance(data, dict | list):
        return data
    try:
        named, shown = (json.loads(dump(by_alias=each)) for each in (False, True))
    except ValueError:  # It has no JSON, so no approver has seen other keys.
        return data
    return _rekeyed(data, named, shown)


def _rekeyed(data: Any, named: Any, shown: Any) -> Any:
    """Return raw ``data`` under the keys that ``shown`` has.

    ``named`` and ``shown`` are the same value's JSON without and with aliases, so their keys pair up by position. The
    values come from ``data``, since a serializer may have masked those in the JSON:

        data     {"order_id": 7, "pin": "1234"}
        named    {"order_id": 7, "pin": "****"}
        shown    {"orderId": 7, "pin": "****"}
        result   {"orderId": 7, "pin": "1234"}
    """
    members: Any
    if all(isinstance(each, dict) for each in (data, named, shown)) and len(named) == len(shown):
        members = _rekeyed_entries(data, named, shown)
    elif all(isinstance(each, list) and len(each) == len(data) for each in (data, named, shown)):
        # The JSON of a set has another order, so its items cannot be paired up.
        members = [*data] if outer_tag(data) in _SETS else [*map(_rekeyed, data, named, shown)]
    else:
        # This is a scalar, or the JSON has another shape than the data. The data stays, with one exception. Suppose
        # that a serializer has shown `cents=500` as `"euros": 5.00`. Under the key `euros`, 500 would be a hundred
        # times too much, so take the number that was shown.
        return EXACT_VALUES.encode(shown) if _is_other_number(data, shown) else data
    if isinstance(data, Tagged):
        return tagged(data.tag, members, data.extra)
    # A plain map would be stored with sorted keys. The empty tag keeps the order in which they were shown.
    return tagged("", members, extra=None) if isinstance(members, dict) else members


def _rekeyed_entries(
    data: dict[str, Any], named: dict[str, Any], shown: dict[str, Any]
) -> dict[str, Any]:
    """Return the entries of `_rekeyed` for a value that is a dict in all three forms."""
    # A dict such as `{7: "x"}` is stored with text keys, and has the original ones in its attribute `extra`. The two
    # must keep matching, so only the values are converted here.
    if getattr(data, "extra", None) is not None:
        return {key: _rekeyed(it, named.get(key), shown.get(key)) for key, it in data.items()}
    entries = {}
    for name, (shown_key, item) in zip(named, shown.items(), strict=True):
        if name in data:
            entries[shown_key] = _rekeyed(data[name], named[name], item)
        else:
            # Only the JSON has this key, as for a computed field. It gets the value that was shown.
            entries[shown_key] = EXACT_VALUES.encode(item)
    excluded_from_json = {
        key: it for key, it in data.items() if key not in named and key not in entries
    }
    return entries | excluded_from_json


def _is_other_number(data: Any, shown: Any) -> bool:
    """Return whether a serializer shows a number in another unit, such as cents as euros."""
    # `Decimal` raises an `ArithmeticError` if either side is no number.
    with suppress(InvalidInput, Unreadable, ArithmeticError):
        return Decimal(str(EXACT_VALUES.read(data, Any))) - Decimal(str(shown)) != 0
    # A whole number, such as 500 cents, may also be shown inside a text, as in "5.00 EUR". Look for exactly one amount
    # there. A mask such as "****" has none, and nor has a date.
    amounts = _AMOUNT.findall(shown) if isinstance(shown, str) else ()
    return type(data) is int and len(amounts) == 1 and Decimal(amounts[0]) != data


def _has_data(value: Any, given: Any) -> bool:
    """Return whether a value has the stored data that it was read from, under its fields' names or aliases."""
    got = EXACT_VALUES.encode(value)
    return _keeps(given, got) or _keeps(given, _with_shown_keys(_without_classes(got), value))


def _keeps(given: Any, got: Any) -> bool:
    """Return whether ``got`` still has the data of ``given``, from which it was read. Both are in the stored form."""
    given, got = _unwrapped(given), _unwrapped(got)
    # An object of the same class was rebuilt without running validators, so there is nothing to compare. A field could
    # differ only because the class has been edited since, and that is accepted.
    if _is_record(given) and outer_tag(given) == outer_tag(got):
        return True
    # An object of another class was built, so validators have run. They may have changed a nested object, such as an
    # `Address` that keeps its class. Remove the classes, so that the shortcut above does not skip such an object.
    if _is_record(got):
        given = _without_classes(given)
    if isinstance(given, dict) and isinstance(got, dict):
        return _keeps_fields(given, got)
    if not (isinstance(given, list) and isinstance(got, list)):
        return _is_same_scalar(given, got)
    if outer_tag(got) in _SETS:
        return _keeps_set(given, got)
    # A record that is a list, such as a named tuple, may have further fields with defaults.
    fits = len(given) == len(got) or (_is_record(got) and len(given) < len(got))
    return fits and all(map(_keeps, given, got))


def _keeps_set(given: list[Any], got: list[Any]) -> bool:
    """Return whether the set ``got`` has the items ``given``. Order does not count, and duplicates may have merged."""
    if {*map(to_json, given)} == {*map(to_json, got)}:
        return True
    # The items may have been converted, such as "5" to 5.
    has_each_item = all(any(_keeps(old, new) for new in got) for old in given)
    return has_each_item and len(got) <= len(given)


def _keeps_fields(given: dict[str, Any], got: dict[str, Any]) -> bool:
    """Return whether the fields ``got`` have the data of those ``given``.

    A class may omit fields, or add some, but not both. If it drops ``cents=500`` and adds ``amount=0``, the default has
    probably taken the place of the given value.
    """
    if _is_record(got):
        named = _respelled(given, got)
        # Two given keys, such as `orderId` and `order_id`, would go into one field, so one value is lost.
        if len(named) < len(given):
            return False
        given = named
    one_has_all_keys = given.keys() <= got.keys() or got.keys() <= given.keys()
    return one_has_all_keys and all(
        _keeps(item, got[key]) for key, item in given.items() if key in got
    )


def _respelled(given: dict[str, Any], got: dict[str, Any]) -> dict[str, Any]:
    """Return ``given`` with its keys spelled as in ``got``, where they differ only in case, underscores and hyphens.

    A class may read ``orderId`` into its field ``order_id``, by an alias that its JSON does not show.
    """
    spellings = {_bare(key): key for key in got if key not in given}
    return {
        key if key in got else spellings.get(_bare(key), key): item for key, item in given.items()
    }


def _bare(key: str) -> str:
    return key.replace("_", "").replace("-", "").casefold()


def _is_same_scalar(given: Any, got: Any) -> bool:
    """Return whether two stored scalars mean the same, such as "5" and 5, or a date and its text."""
    # Equal JSON settles most cases. Bytes are compared below, with the UTF-8 of the other value if that is a text.
    if bytes not in (type(given), type(got)) and to_json(given) == to_json(got):
        return True
    # Values that cannot be converted into each other are different.
    with suppress(InvalidInput, Unreadable, ValueError, ArithmeticError):
        old, new = EXACT_VALUES.read(given, Any), EXACT_VALUES.read(got, Any)
        # Compare numbers by their digits first, so that the float 0.1 equals `Decimal("0.1")`.
        if isinstance(new, int | float | Decimal):
            return Decimal(str(old)) == Decimal(str(new)) or bool(old == new)
        if bytes in (type(old), type(new)):
            old, new = (each.encode() if isinstance(each, str) else each for each in (old, new))
            return bool(old == new)
        # Convert the given value to the new one's type, such as "2026-01-31" to a date, and compare those.
        return bool(EXACT_VALUES.read(from_json(to_json(given)), type(new)) == new)
    return False


def _is_record(stored: Any) -> bool:
    return outer_tag(stored)[:1] == RECORD


def _unwrapped(stored: Any) -> Any:
    """Return a stored value without the tags of enums and of classes that define their own stored form."""
    # Three kinds of tag stay: that of a standard type such as a tuple (`BUILTIN`), that of a container or time whose
    # class cannot be restored (`FOREIGN`), and that of a record. Any other tag only wraps a value, such as the "red" of
    # `Color.RED`.
    while outer_tag(stored)[:1] not in ("", BUILTIN, FOREIGN, RECORD):
        stored = remove_outer_tag(stored)
    return stored


def _without_classes(stored: Any) -> Any:
    """Return a stored value with its objects as raw data. Unlike JSON, this keeps their excluded fields."""
    stored = _unwrapped(stored)
    if isinstance(stored, dict):
        members: Any = {key: _without_classes(item) for key, item in stored.items()}
    elif isinstance(stored, list):
        members = [*map(_without_classes, stored)]
    else:
        return stored
    # Only a record loses its tag. A set or a tuple stays one.
    if isinstance(stored, Tagged) and stored.tag[:1] != RECORD:
        return tagged(stored.tag, members, stored.extra)
    return members


def agree(given: Any, converted: Any) -> bool:
    """Return whether two JSON values are equal, apart from the fields that only one of them has.

    This is the simpler comparison, for arguments that have travelled as JSON (`raftoral.agents.json_arguments`).
    """
    if isinstance(given, dict) and isinstance(converted, dict):
        return all(agree(given[key], converted[key]) for key in given.keys() & converted.keys())
    if isinstance(given, list) and isinstance(converted, list):
        return len(given) == len(converted) and all(map(agree, given, converted))
    return bool(given == converted)


def result_text(result: object) -> str:
    """Return the JSON that the model reads for the result of a step."""
    return pydantic_core.to_json(result, bytes_mode="base64", fallback=_known_to_pydantic).decode()


def _known_to_pydantic(value: Any) -> Any:
    """Return data for a value of a class that Pydantic does not know. Models in it keep their serializers."""
    # A *layout* lists the fields of a class. A class without one is shown as the JSON of its stored form.
    layout = layout_of(type(value))
    if layout is None:
        return json.loads(to_json(EXACT_VALUES.encode(value)))
    # `constants` are fixed entries that the class writes beside its fields, such as the tag of a msgspec struct.
    return layout.constants | layout.values_of(value)

"""Finds a call's key in its arguments, at the path that its activity names: ``@activity(..., key="order.seller")``.

A queue can limit the calls that share a *key*, for example to two at once for each seller. With that path, every call
of ``ship(order)`` gets the key ``order.seller``, and no step can forget it. `key_of` reads the key of one call, and
`check` finds a misspelt path when the activity is registered.

The path starts with a parameter. Each further name is an attribute, or the key of a map, since an argument may be
plain data. Messages name the path and types, and never a value.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from inspect import Parameter
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    NamedTuple,
    get_args,
    get_origin,
    is_typeddict,
)

from raftoral.advice.wording import did_you_mean
from raftoral.caches import by_callable
from raftoral.convert import signature_of
from raftoral.convert.annotations import resolve
from raftoral.convert.arguments import convert_arguments, converted_parameters, read_argument
from raftoral.errors import InvalidInput, UsageError
from raftoral.replay.effects.queues import queue_key
from raftoral.replay.topic_ids import key_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.replay.effects import Activity, Invocation

_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_NO_KEYS: Final = (bool, float, bytes, list, tuple, set, dict, type(None))
"""The types whose values cannot be a key."""
_WITHOUT_FIELDS: Final = (str, int, bool, float, bytes, list, tuple, set, type(None))
"""The types that a path cannot go through. It can go through a dict, by naming one of its entries."""


class Parameters(NamedTuple):
    """The names of a function's positional parameters, and the defaults that are known."""

    positional: list[str]
    defaults: Mapping[str, object]


def _parameters_of(function: Callable[..., Any]) -> Parameters:
    parameters = signature_of(function).parameters.values()
    return Parameters(
        [each.name for each in parameters if each.kind in _POSITIONAL],
        {each.name: each.default for each in parameters if each.default is not each.empty},
    )


# The same function, with a cache.
parameters_of: Final = by_callable(_parameters_of)


def parameters_in(offered: Iterable[tuple[str, int, bool]]) -> Parameters:
    """Return the parameters of a function that only a worker has.

    The worker has published (name, `inspect` kind, has a default) for each. The defaults' values are not known here.
    """
    return Parameters([name for name, kind, _ in offered if kind in _POSITIONAL], {})


def key_of(call: Invocation, parameters: Parameters, path: str) -> str:
    """Return the key at ``path`` in a call's arguments. Raises `InvalidInput` if there is none."""
    # A step may name a method without its object, as in `Shop.price`. That `unbound` call has no argument for `self`.
    names = parameters.positional[1:] if call.unbound else parameters.positional
    # The call's arguments by parameter. The path's first name selects one of them.
    value: Any = {
        **parameters.defaults,
        **dict(zip(names, call.args, strict=False)),
        **dict(call.kwargs),
    }
    parts = path.split(".")
    for count, part in enumerate(parts, 1):
        try:
            value = value[part] if isinstance(value, Mapping) else getattr(value, part)
        except Exception:  # A property of the application may raise anything.
            raise InvalidInput(f"this call has no `{'.'.join(parts[:count])}`") from None
    try:
        # `key_text` raises for a type that is no key. `queue_key` replaces a long or unprintable key by its digest.
        return queue_key(key_text(value))
    except UsageError:
        # A text is refused only if it is empty.
        found = "empty" if isinstance(value, str) else f"of the type {type(value).__name__}"
        raise InvalidInput(
            f"that is {found} in this call, and a key is a text, an integer or a UUID"
        ) from None


def converted_key_of(call: Invocation, function: Callable[..., Any], path: str) -> str:
    """Like `key_of` for a call by name, whose plain data is first converted to the type that ``function`` declares."""
    # A call that names its activity by a string may pass a UUID as text, in upper or lower case. Both must give one
    # key, so convert the text to the declared `UUID` first. Only the parameter with which the path starts is converted.
    args, kwargs = convert_arguments(
        function,
        call.args,
        dict(call.kwargs),
        read=lambda _, stored, name: read_argument(function, stored, name),
        unconverted=converted_parameters(function) - {path.partition(".")[0]},
    )
    converted = dataclasses.replace(call, args=args, kwargs=tuple(kwargs.items()))
    return key_of(converted, parameters_of(function), path)


def check(activity: Activity[Any, Any]) -> None:
    """Raise `UsageError` if the annotations of an activity show that its path leads to no key."""
    # `place` has the activity's queue and the path of its key.
    if activity.place is None or not (path := activity.place.key_path):
        return
    first, *parts = path.split(".")
    # Follow the path through the annotations. `kind` is the type reached so far, and `Any` if it is not declared.
    kind = _bare(resolve(activity.function).hints.get(first, Any))
    prefix = f'activity {activity.name}: key="{path}"'
    for part in parts:
        if kind in _WITHOUT_FIELDS:
            raise UsageError(f"{prefix} is wrong, since a {kind.__name__} has no field `{part}`")
        # The class declares no fields, so only a call can show whether the rest of the path exists.
        if not _is_record(kind):
            return
        fields = resolve(kind).hints
        # A name that is no field may still be a property, or belong to a subclass or to a model that allows extras.
        if part not in fields and not hasattr(kind, part) and not _may_have_more(kind):
            advice = did_you_mean(part, fields)
            raise UsageError(
                f"{prefix} is wrong, since {kind.__name__} has no field `{part}`{advice}"
            )
        kind = _bare(fields.get(part, Any))
    if kind in _NO_KEYS or _is_record(kind):
        raise UsageError(
            f"{prefix} leads to a {kind.__name__}, and a key is a text, an integer or a UUID; name such a field"
        )


def _bare(kind: Any) -> Any:
    """Return a type without its metadata and its arguments."""
    if get_origin(kind) is Annotated:
        return _bare(get_args(kind)[0])
    return get_origin(kind) or kind


def _is_record(kind: Any) -> bool:
    """Return whether a type declares its fields."""
    # The three attributes mark a named tuple, a Pydantic model and a msgspec struct.
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind)
        or is_typeddict(kind)
        or any(hasattr(kind, each) for each in ("_fields", "model_fields", "__struct_fields__"))
    )


def _may_have_more(kind: type) -> bool:
    """Return whether a record's objects may have attributes that it does not declare."""
    # A Pydantic model may accept undeclared fields. And the argument may be of a subclass, which may add some.
    allows_extra = getattr(kind, "model_config", {}).get("extra") == "allow"
    return allows_extra or bool(kind.__subclasses__())

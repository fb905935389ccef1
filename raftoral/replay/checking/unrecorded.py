"""Finds the details of an activity's arguments that a run's history does not record.

A *preview* replays a run's history with edited code, and reports whether each activity would get the same arguments.
But a recorded call has only the values of fields, without classes, and its times are in UTC. So ``book(Charge(500))``
and ``book(Refund(500))`` look the same there. If the edited code makes one of these calls, the preview cannot tell
whether the run has made the same one, and must report that it does not know.

A run's input and its steps' results are stored in a fuller form, as *tagged* values. A tag names the class, and a
tagged time keeps its zone. A tagged value's ``source`` is the Python object that it was made from. A *record* is an
object that is stored as its fields, such as a dataclass, and `layout_of` describes those; it is None for other types.
"""

from __future__ import annotations

from datetime import UTC
from types import UnionType
from typing import TYPE_CHECKING, Any, get_args

from raftoral.codec import pack
from raftoral.convert.exact import write_unverified
from raftoral.convert.hints import hints_of
from raftoral.convert.layouts import layout_of
from raftoral.convert.validators import nested_types
from raftoral.values import INT_MAX
from raftoral.values.tagged import Moment, Tagged

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.replay.effects import Invocation


def unrecorded_part(call: Invocation, history: Sequence[bytes]) -> str:
    """Describe a class or a time zone in a call that may have been another one in the recorded run, or return "".

    Suppose that the call passes ``Charge(500)``, and the run's input or a step's result has that very value, with its
    class. The code is then taken to have passed it on from there, so it raises no doubt.
    """
    # `write_unverified` converts the arguments to the tagged form.
    arguments = write_unverified([*call.args, *dict(call.kwargs).values()])
    for value in _tagged_parts(arguments):
        if (doubt := _doubt_about(value, call.function)) and not _is_in_history(value, history):
            return doubt
    return ""


def _doubt_about(value: Tagged, function: Callable[..., Any] | None) -> str:
    """Describe what a recorded call of the activity ``function`` leaves open about one value, or return ""."""
    # A `Moment` is a tagged `datetime`.
    if type(value) is Moment and value.tzinfo not in (None, UTC):
        return "the zone of a time"
    kind = type(value.source)
    # Without the activity's function, there are no annotations that could show another class.
    if function and (twin := _twin_of(kind, function)):
        return f"whether it is {kind.__name__} or {twin}"
    return ""


def _is_in_history(value: Tagged, history: Sequence[bytes]) -> bool:
    """Return whether one of the encoded events contains the bytes of a value, including its tags."""
    packed = pack(value, floats=True, bytes_max=INT_MAX)
    return any(packed in event for event in history)


def _tagged_parts(value: Any) -> Iterator[Tagged]:
    """Yield the tagged values in a stored value, at any depth."""
    if isinstance(value, Tagged):
        yield value
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _tagged_parts(item)


def _twin_of(kind: type, function: Callable[..., Any]) -> str:
    """Return the name of another class that has the fields of ``kind``, and that a function accepts instead, or "".

    For `Charge` and ``def book(entry: Charge | Refund)``, that is "Refund" if both have just ``amount: int``.
    """
    if (layout := layout_of(kind)) is None:
        return ""
    for choices in _choices(kind, function):
        if kind not in choices:
            continue
        for other in filter(None, map(layout_of, choices)):
            # `types` has the type of each field. `constants` are fixed entries that are stored with the fields, such as
            # the tag field of a msgspec struct, and so would tell the two classes apart.
            has_same_fields = (other.types(), other.constants) == (layout.types(), layout.constants)
            if has_same_fields and other.name != layout.name:
                return other.name
    return ""


def _choices(kind: type, function: Callable[..., Any]) -> Iterator[list[type]]:
    """Yield the record classes that each *place* in a function's parameters admits, with their subclasses.

    A place is a parameter's type, or a type inside it: ``list[Charge | Refund]`` has the place ``Charge | Refund``, and
    each field of those classes is a place too. ``kind`` is the class that the call passes.
    """
    parameter_types = (hint for name, hint in hints_of(function).items() if name != "return")
    places = (place for hint in parameter_types for place in nested_types(hint, in_records=True))
    for place in places:
        members = get_args(place) if isinstance(place, UnionType) else (place,)
        classes = [each for each in members if isinstance(each, type) and layout_of(each)]
        # Suppose that the place admits only `Charge`, and the call passes a `Charge`. The recorded run may have passed
        # a subclass, but most calls pass the declared class itself. So that alone raises no doubt.
        if classes == [kind]:
            continue
        # The loop also visits the subclasses that it appends.
        for each in classes:
            classes += each.__subclasses__()
        yield classes

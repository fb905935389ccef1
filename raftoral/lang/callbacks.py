"""Checks the value of a callback while its sender can still correct it.

A `.rwf` workflow waits at ``callback answer: Decision``, and a service completes that callback with a number. If the
value were recorded, the run would get the error ``BadResult``, although the sender had been told of a success. So the
sender gets the error instead.

A field that the type does not declare is no error, since the run ignores it. It may be a typo, so it is described for a
warning. The same is done for the result that an operator enters for an activity.

The run decodes the value again when it awaits the callback, so no replay depends on this check.

A `Unit` is the compiled workflow. Its code and its types (``kind``) are nested lists.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftoral.advice.unknown_keys import UnknownKey, describe_key
from raftoral.errors import InvalidInput
from raftoral.lang.boundary import Decoder, TypeMismatch, show

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.lang.ir import Node, Unit
    from raftoral.values import Value


def check_callback(
    unit: Unit, name: str, given: object, *, checks_offsets: bool
) -> list[UnknownKey]:
    """Validate the value for a callback, and describe the fields of it that the run will ignore.

    Raises `InvalidInput` if the value has another type, unless the workflow handles the resulting ``BadResult``.
    Callbacks in different blocks may share a name; then the value needs one of their types.

    With ``checks_offsets``, a timestamp with a UTC offset such as ``+02:75`` is invalid.
    """
    found = _awaits(unit.body, opened={}, is_handled=False)
    awaits = [(kind, is_handled) for awaited, kind, is_handled in found if awaited == name]
    matches, problem = [], ""
    for kind, _ in awaits:
        decoder = _UnknownFieldFinder(unit, f"callback {name}", checks_offsets=checks_offsets)
        try:
            decoder.value(given, kind, f"callback {name}")
        except TypeMismatch as mismatch:
            problem = f"{mismatch}; workflow {unit.name} takes {show(kind)}"
        else:
            matches.append(decoder.unknown)
    if problem and not matches and not any(is_handled for _, is_handled in awaits):
        raise InvalidInput(problem)
    # If several types match, report for the one that ignores the fewest fields.
    return min(matches, key=len, default=[])


def unknown_in_result(unit: Unit, activity: str, given: object) -> list[UnknownKey]:
    """Describe the fields of an activity's valid result that the run will ignore."""
    decoder = _UnknownFieldFinder(unit, "result", checks_offsets=False)
    result_type = next(kind for name, _, kind, *_ in unit.activities if name == activity)
    # A valid result can still fail here, since this decoder does not take money as a map, as the run's does. The
    # fields that were found until then are returned.
    with suppress(TypeMismatch):
        decoder.value(given, result_type, "result")
    return decoder.unknown


class _UnknownFieldFinder(Decoder):
    """Decodes as the run does, and describes the undeclared fields.

    A description names the ``subject``, such as "callback answer". It omits the path within the value, since that may
    contain the keys of maps, which may be secret.
    """

    def __init__(self, unit: Unit, subject: str, *, checks_offsets: bool) -> None:
        super().__init__(dict(unit.records), dict(unit.enums), strict=False)
        self.checks_offsets = checks_offsets
        self.unknown: list[UnknownKey] = []
        self._subject = subject

    def fields(self, given: Mapping[Any, object], fields: Node, where: str) -> dict[str, Value]:
        decoded = super().fields(given, fields, where)
        for key in given:
            if key not in decoded:
                # The unknown key may be a misspelling of a field that got no value.
                omitted = tuple(name for name in decoded if name not in given)
                problem = f"{self._subject}: {str(key)!r:.60} is not declared"
                self.unknown.append(describe_key(problem, key, omitted))
        return decoded


def _awaits(
    node: Node, opened: dict[int, tuple[str, Node]], *, is_handled: bool
) -> Iterator[tuple[str, Node, bool]]:
    """Yield the name and type of each awaited callback, and whether the code around it handles ``BadResult``.

    ``node`` is a part of the compiled code, which is searched recursively. ``opened`` collects the name and type of
    each callback by its slot, the index of the variable that holds it.
    """
    parts = node
    match node:
        case ["const", _]:  # Its data may look like code.
            return
        # The statement that opens a callback. The shorter list below is a wait for it.
        case ["callback", int(slot), str(name), list(kind), _, _]:
            opened[slot] = name, kind
        case ["callback", int(slot), _] if slot in opened:
            yield *opened[slot], is_handled
        case ["try", list(block), list(catches), final]:
            # A `catch` without names catches every error. It covers the `try` block, but not the other parts.
            is_caught = any(not names or "BadResult" in names for names, _, _ in catches)
            yield from _awaits(block, opened, is_handled=is_handled or is_caught)
            parts = [catches, final]
        # A `parallel` block or a parallel `for` ("fan"). With `min`, `tolerate` or `outcomes`, it may go on after a
        # branch has failed.
        case ["parallel" | "fan", *_, [_, least, tolerated, *outcomes], list()]:
            is_handled = is_handled or bool(least or tolerated or outcomes)
        case _:
            pass
    for part in parts:
        if isinstance(part, list):
            yield from _awaits(part, opened, is_handled=is_handled)

"""Finds the arguments that JSON would change on their way from an agent's tool to a step of the workflow.

An AI agent's tool may defer its call, and the workflow then runs a function for it as a step. Suppose that the tool
gets an `Order` whose validator has turned 5 euros into 500 cents. The order goes to the workflow as JSON, and the step
validates it again, which gives 50,000 cents. To prevent that, the run is *parked*: blocked until its code changes.

This concerns only runs that started before the upgrade to release 3.0, since release 2.0 must be able to replay them.
Newer runs pass exact values (`raftoral.agents.step_values`).

There are two checks, because each side knows only half:

- The workflow has the step's function, but only the JSON. `effect_of_reading` validates that for the function. It sees
  what a validator changes, but not what a serializer has dropped.
- The agent has the objects, but not the function. `is_changed` assumes that the function declares the objects' own
  classes. If a person had to approve the call, it also gets the result of the first check, with the approval.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from pydantic import Secret, SecretBytes, SecretStr
from pydantic_core import to_json

from raftoral.agents.members import members_of
from raftoral.agents.step_values import agree
from raftoral.convert.arguments import arguments_by_name
from raftoral.convert.classes import as_in_2_0

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_KEEPS: Final = "keeps"
CHANGES: Final = "changes"
_SECRETS: Final = (Secret, SecretBytes, SecretStr)


def as_text(value: object) -> str:
    """Return the JSON in which the agent sends a value to the workflow."""
    return to_json(value, bytes_mode="base64", serialize_unknown=True).decode()


def read_json(function: Callable[..., Any], text: str) -> dict[str, Any]:
    """Return the keyword arguments that a function gets for the JSON of a call, validated as release 2.0 did."""
    # `arguments_by_name` converts data to a function's declared types, and `as_in_2_0` makes it use the old rules.
    _, kwargs = as_in_2_0(arguments_by_name)(function, args=(), kwargs=json.loads(text), form=None)
    return kwargs


def effect_of_reading(function: Callable[..., Any], text: str) -> str:
    """Return `_KEEPS` or `CHANGES`: what validating a call's JSON for a function does to it; "" if that is unclear."""
    with suppress(Exception):  # The serializers and validators are the application's.
        once = as_text(read_json(function, text))
        # `agree` compares JSON values, and ignores the fields that only one of them has.
        if agree(json.loads(text), json.loads(once)):
            return _KEEPS
        # The data differs, but perhaps only in form, such as another spelling of a time. A second validation then
        # changes nothing more, while a validator that multiplies does.
        if not agree(json.loads(once), json.loads(as_text(read_json(function, once)))):
            return CHANGES
    return ""


def refusal(tool: str) -> str:
    """Return why a run parks before the step of a tool, and what an operator can do."""
    return (
        f"the step of the tool {tool} would get other values than the tool, since this run started "
        "before the upgrade to 3.0 was finished, and passes them as JSON. Change their types so that "
        "validating their JSON gives the same values, or cancel the run and start it again after "
        "`upgrade --finish`"
    )


def is_changed(args: Mapping[str, Any], effect: str) -> bool:
    """Return whether a step would get other data than ``args``. ``effect`` is from `effect_of_reading`, or ""."""
    if effect == CHANGES:
        return True
    # The function keeps what the JSON has. That is enough if the JSON (`_loaded`) has all that the objects hold
    # (`_data`), so that no serializer has masked or dropped anything.
    if effect == _KEEPS and _data(args) == _loaded(args):
        return False
    # It is still unclear, so try each value with its own class in place of the type that the function declares.
    return any(map(_is_changed_by_own_class, args.values()))


def _is_changed_by_own_class(value: Any) -> bool:
    """Return whether a value would differ after it is written as JSON, and validated by its own class again."""
    # The JSON of a secret is a row of asterisks.
    if isinstance(value, _SECRETS):
        return True
    if isinstance(value, dict):
        return any(map(_is_changed_by_own_class, value.values()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_is_changed_by_own_class, value))
    # Of the rest, only models and dataclasses are checked. `members_of` returns their fields by name.
    if members_of(value) is None:
        return False

    # Stands for a function that declares the value's own class.
    def step(value: Any) -> None: ...

    step.__annotations__ = {"value": type(value)}
    try:
        restored = read_json(step, as_text({"value": value}))["value"]
    except Exception:
        # The step would get no wrong value either: reading its arguments fails in the same way, and parks the run.
        return False
    # Objects may be unequal in private attributes alone, which `_data` leaves out.
    return bool(restored != value and _data(restored) != _data(value))


def _data(value: Any) -> Any:
    """Return the JSON data of a value's public fields, without the serializers of its classes."""
    if isinstance(value, _SECRETS):
        return _data(value.get_secret_value())
    if isinstance(value, list | tuple):
        return [*map(_data, value)]
    if isinstance(value, set | frozenset):
        return sorted(map(_data, value), key=repr)
    if (members := members_of(value)) is None:
        return _loaded(value)
    private = getattr(value, "__pydantic_private__", None) or ()
    return _loaded({key: _data(each) for key, each in members.items() if key not in private})


def _loaded(value: object) -> Any:
    """Return the data that the workflow finds in a value's JSON, which the serializers of its classes have written."""
    return json.loads(as_text(value), parse_constant=str)  # NaN would differ from itself.

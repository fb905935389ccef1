"""`Call`: an activity call or a child's start with its arguments, as a test asserts it.

A test writes ``assert tested.activities == [Call("card.charge", "o-1", cents=927)]``. The class methods build the other
side of that comparison, from a step or from an event of the run's history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from raftoral.convert import result_as, to_plain
from raftoral.errors import InvalidInput

if TYPE_CHECKING:
    from raftoral.replay.effects import Invocation
    from raftoral.replay.history import ChildRequested, RunAsked
    from raftoral.values import Value


def _plain(stored: Value) -> Any:
    """Return a value from a history as plain data, such as a `dict` for an object."""
    try:
        return result_as(stored)
    except InvalidInput:  # A map whose keys are objects has no form without its type.
        return stored


class Call:
    """The name of an activity or workflow, and its arguments: ``Call("card.charge", "o-1", cents=927)``.

    The arguments are held and compared as plain data, so an object equals the `dict` of its fields.
    `unittest.mock.ANY` matches any argument.
    """

    __slots__ = ("args", "kwargs", "name")

    def __init__(self, name: str, /, *args: Any, **kwargs: Any) -> None:
        self.name = name
        self.args = tuple(map(to_plain, args))
        self.kwargs = {key: to_plain(value) for key, value in kwargs.items()}

    @classmethod
    def of_activity(cls, call: Invocation) -> Call:
        """Return the call that a step makes."""
        return cls(call.activity, *call.args, **dict(call.kwargs))

    @classmethod
    def of_child(cls, event: ChildRequested) -> Call:
        """Return the call that starts a child."""
        return cls.of_input(event.name, event.input)

    @classmethod
    def of_input(cls, workflow: str, stored: Value) -> Call:
        """Return the call of a workflow with a stored input."""
        # An input is stored as a map if it was given by name, and otherwise as a list.
        if isinstance(stored, dict):
            return cls(workflow, **{name: _plain(each) for name, each in stored.items()})
        return cls(workflow, *map(_plain, cast("list[Any]", stored)))

    @classmethod
    def of_ask(cls, event: RunAsked) -> Call:
        """Return a step on another run: ``Call("update", "pool", "acquire", payload)``, or ``Call("cancel", "r")``."""
        # The verb is "signal", "update", "cancel" or "result". A message with a name, such as a signal, is given with
        # that name and its payload. `start` is the workflow that the message starts if the run does not exist.
        message = (event.name, result_as(event.value)) if event.name else ()
        start = {"start": event.start, "input": result_as(event.input)} if event.start else {}
        return cls(event.verb, event.target, *message, **start)

    def __eq__(self, other: object) -> bool:
        """Return whether both have the same name and arguments."""
        if not isinstance(other, Call):
            return NotImplemented
        return (self.name, self.args, self.kwargs) == (other.name, other.args, other.kwargs)

    def __hash__(self) -> int:
        """Hash only the name, since the arguments may be lists."""
        return hash(self.name)

    def __repr__(self) -> str:
        named = [f"{key}={value!r}" for key, value in self.kwargs.items()]
        if not all(key.isidentifier() for key in self.kwargs):
            named = [f"**{self.kwargs!r}"]
        return f"Call({', '.join([*map(repr, (self.name, *self.args)), *named])})"

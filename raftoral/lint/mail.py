"""Find the signals, updates and callbacks that a Python workflow receives.

For ``yield from ReceiveSignal("approve", Decision)``, this module finds a `Receiver` with the expressions ``"approve"``
and ``Decision``. `Mail` collects a workflow's receivers, and says whether that list is complete. For example, the list
is incomplete if the workflow yields a generator that a caller has passed in, since that generator may wait for any
name. A *flow* is a generator function that yields effects.

This module only reads the source; `raftoral.registry.mail` resolves the expressions that it finds.

`Names` analyses one function. ``names.effect(call)`` is the name of the effect (the description of a step) that a call
creates. ``names.kind`` is the inferred type of a value, and ``names.target`` resolves a name, for example to a
`Function` of the project. A *group* (`GROUPS`) is a `Parallel`, a `Race` or a `ForEach`.
"""

from __future__ import annotations

import ast
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.lint.kinds import GROUPS, Names, innermost_call
from raftoral.lint.modules import Function, own_nodes
from raftoral.lint.uses import decorated_as

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_NOUNS: Final = {"ReceiveSignal": "signal", "Update": "update", "Callback": "callback"}


@dataclass(frozen=True, slots=True)
class Receiver:
    """An effect in ``function`` that receives a message.

    ``noun`` is "signal", "update" or "callback". ``name`` and ``kind`` are the expressions for the message's name
    and type, or None if the call omits them.
    """

    noun: str
    name: ast.expr | None
    kind: ast.expr | None
    function: Function
    call: ast.Call


@dataclass(frozen=True, slots=True)
class ClassHandler:
    """An `except` in ``function`` that is meant for a step's failure.

    ``body`` has the statements that it guards, and ``classes`` is the expression for the class or classes.
    """

    function: Function
    body: list[ast.stmt]
    classes: ast.expr

    def guards(self, frame: FrameType) -> bool:
        """Return whether a frame is suspended in the body."""
        first, last = self.body[0].lineno, self.body[-1].end_lineno or 0
        return (
            frame.f_code.co_qualname == self.function.qualname and first <= frame.f_lineno <= last
        )


class Mail:
    """The receivers in all functions of a workflow.

    ``complete`` is true if every yielded effect is created in a function that was analysed, so that the workflow
    can receive no other name.
    """

    def __init__(self) -> None:
        self.receivers: list[Receiver] = []
        self.complete = True
        self.entry: Function | None = None
        """The function that was read first, which is the workflow's."""
        self.uses: dict[ast.AST, list[Function]] = {}
        """The functions that each expression calls or names."""
        # The last two attributes are not about messages. `raftoral.lint.traps` sets them for
        # `raftoral.replay.missed_handlers`.
        self.caught: list[ClassHandler] = []
        """The handlers such as ``except Declined`` that only a step's declared error can reach."""
        self.general: list[ClassHandler] = []
        """The handlers such as ``except WorkflowFailed`` that take the failure of any step, and have no `raise`."""

    def add(self, other: Mail) -> None:
        """Add what was read in other functions."""
        self.receivers += other.receivers
        self.complete &= other.complete
        self.entry = self.entry or other.entry
        self.uses |= other.uses
        self.caught += other.caught
        self.general += other.general

    def read(self, names: Names, *, flow: bool) -> None:
        """Add the receivers in one function. ``flow`` is true if the function yields effects."""
        function = self.entry = names.function
        if flow:
            # Another decorator, or an override in a subclass, could yield other effects.
            own_decorators = 1 if decorated_as(function, names) == "workflow" else 0
            has_other_decorator = len(function.node.decorator_list) != own_decorators
            # `owner` is the class of a method.
            self.complete &= not has_other_decorator and function.owner is None
        for node in _nodes(function):
            # Read `ReceiveSignal(...)` once, and not again for a `.timeout(...)` that is chained to it.
            if isinstance(node, ast.Call) and innermost_call(node) is node:
                self._add_effect(node, names)
            elif isinstance(node, ast.Yield | ast.YieldFrom) and flow:
                self.complete &= _is_analysed(node.value, names)

    def _add_effect(self, node: ast.Call, names: Names) -> None:
        """Record a call if it creates a receiver. For a group of branches or a saga, update ``complete``."""
        effect = names.effect(node)
        named = {argument.arg: argument.value for argument in node.keywords}
        if effect in _NOUNS:
            arguments = dict(zip(("name", "kind"), node.args, strict=False)) | named
            receiver = Receiver(
                _NOUNS[effect],
                arguments.get("name", arguments.get("key")),
                arguments.get("kind"),
                names.function,
                node,
            )
            self.receivers.append(receiver)
        elif effect == "ForEach":
            # The arguments are the key, the items and the body.
            self.complete &= len(node.args) > 2 and _is_analysed(node.args[2], names)
        elif effect in GROUPS or effect == "Saga":
            # The first argument of a group is its key. A saga has none.
            positional = node.args if effect == "Saga" else node.args[1:]
            branches = [*positional, *named.values()]
            self.complete &= all(_is_analysed(argument, names) for argument in branches)


def _nodes(function: Function) -> Iterator[ast.AST]:
    """Yield the nodes of a function's body, including those in its lambdas."""
    for node in own_nodes(function.node):
        yield node
        if isinstance(node, ast.Lambda):
            yield from ast.walk(node.body)


def _is_analysed(value: ast.expr | None, names: Names) -> bool:
    """Return whether everything that ``value`` may yield is created in functions that the lint analyses."""
    match value:
        case None:
            return False
        # `yield from ()` yields nothing.
        case ast.Tuple([]):
            return True
        case ast.Lambda(_, body):
            return _is_analysed(body, names)
        case _:
            target = names.target(value)
            if isinstance(target, Function):
                return target.is_generator and names.is_flow(target)
            return names.kind(value) in ("effect", "flow")

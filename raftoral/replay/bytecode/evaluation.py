"""Finds the values that an expression of workflow code may have, without running any of that code.

Workflow code is a generator that yields *effects*, such as a wait for a message. In a race between such generators
(*branches*), the message that arrived first must win, even if its branch is still busy and has yet to wait for it. So
`raftoral.replay.bytecode.lookahead` asks this abstract interpreter for which messages a branch will wait last.

Suppose that a branch will end with
``yield from Race(None, *[ReceiveSignal(f"{verb}-{claim.id}") for verb in ("stop", "drop")])``. The values of that
expression are two *inlets*, or places where a message is awaited: the signals ``stop-*`` and ``drop-*``.

`raftoral.replay.bytecode.expressions` has already turned the bytecode into trees of `Expression`, like those of `ast`.
Its `Function` has these tables, in which an instruction is an index ``n``:

    yields, returns    the expression that each such instruction yields or returns
    raises             the instructions that are a `raise`
    previous           the instructions that can run just before each one
    assignments        by variable: each instruction that assigns it, or adds to its collection, with the value
    borrowers          by variable: each call to which it is passed, with the callee

An expression has a list of possible values. Each is an object that exists now, such as a global, or one of these:

    _Text("stop-*")    a text of which only parts are known
    _UNKNOWN           any value. As a name it matches every message, and as an effect it may be any wait
    Inlet(...)         an effect that ends when it gets that message
    _Effect            an effect that needs no message, such as an activity's step
    _Instance(Cart)    an object that the code has yet to create, of which only the methods are known
    _Unbuilt           a collection or a function that the code has yet to create

Whatever has no rule here is `_UNKNOWN`, since overlooking a wait would let a later message win. Conditions are not
evaluated, and a variable has its present value as well as each that the code may still assign.

The application's objects may be lazy proxies, which `isinstance`, ``==`` and `hash` would evaluate. So they are only
tested with `type` and ``is``, and read through `raftoral.introspection`, whose functions run no property.
"""

from __future__ import annotations

import builtins
import decimal
import re
import sys
from abc import ABCMeta
from contextlib import nullcontext
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from inspect import (
    CO_GENERATOR,
    CO_VARARGS,
    CO_VARKEYWORDS,
    GEN_CREATED,
    getattr_static,
    getgeneratorstate,
)
from itertools import product
from math import prod
from types import (
    CodeType,
    FunctionType,
    GeneratorType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
)
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import Cancelled
from raftoral.introspection import is_proxy, read_global, read_member, stored_attribute
from raftoral.replay.bytecode.expressions import (
    ANYTHING,
    Assignment,
    Attribute,
    Call,
    Computed,
    Constant,
    Display,
    Each,
    Either,
    Expression,
    Function,
    Global,
    Item,
    Joined,
    Result,
    Variable,
    function_of,
)
from raftoral.replay.effects import waits
from raftoral.replay.effects.activities import Activity
from raftoral.replay.effects.base import Effect
from raftoral.replay.effects.branches import ForEach, Group, Parallel, Race
from raftoral.replay.effects.cells import Cell, Checkpoint
from raftoral.replay.effects.definitions import Workflow
from raftoral.replay.effects.sagas import Saga
from raftoral.replay.effects.topics import Topic
from raftoral.replay.inlets import ANY_TEXT, CALLBACK, SIGNAL, UPDATE, Inlet

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from types import FrameType

EXPRESSIONS_MAX: Final = 5_000
"""How many expressions one question may evaluate. Further ones are unknown, so that the node's loop is not stalled."""
NESTING_MAX: Final = 60
"""How deep expressions, variables and calls are followed. A recursive helper ends here."""
OBJECTS_MAX: Final = 200
"""With more values, as in a loop over a long list, the objects of one class are followed once for all."""
TEXTS_MAX: Final = 64
"""How many texts an f-string may stand for. With more, a part that has several values becomes a wildcard."""

# By the method that formats a text: its placeholders, such as `{id}` or `%s`. Each becomes the wildcard `*`.
_PLACEHOLDERS: Final = {
    "format": re.compile(r"[{}]+(?:[^{}]*[{}]+)?"),
    "__mod__": re.compile(r"%(?:\(\w*\))?[^a-zA-Z%]*[a-zA-Z%]"),
}
_INSTANT_EFFECTS: Final = (
    *(waits.Log, waits.Now, waits.Random, waits.Uuid, waits.ThisRun, waits.HistoryIsLong),
    Checkpoint,
)
_INSTANT_METHODS: Final = frozenset({"set", "respond", "refuse"})
"""Methods whose effects take no time: `set` of a *checkpoint* (a recorded variable, `Cell`), and the two that answer
an *update* (a message whose sender waits for a response)."""
_WAIT_CLASSES: Final = frozenset({"ReceiveSignal", "Update", "Race", "Parallel"})
_SEQUENCES: Final = (list, tuple, set, frozenset)

type _Values = list[Any]


class _Text(NamedTuple):
    pattern: str


_UNKNOWN: Final = _Text(ANY_TEXT)
_HANDLE: Final = _Text(ANY_TEXT)
"""An unknown value that may be a checkpoint or an accepted update, and so may have the `_INSTANT_METHODS`."""
# What an unknown effect counts as: a wait for any signal or update. `outbox` includes the signals that arrive through a
# table of the application's database, and `is_doubtful` says that it may be no wait at all.
ANY_WAIT: Final = (
    Inlet(SIGNAL, ANY_TEXT, outbox=True, is_pattern=True, is_doubtful=True),
    Inlet(UPDATE, ANY_TEXT, is_pattern=True, is_doubtful=True),
)


class _Effect(Enum):
    INSTANT = auto()
    """It is recorded without a wait, as a `Log` is. A wait before it can still be its branch's last."""
    STEP = auto()
    """It takes time, as an activity, a child or a timer does."""
    CALLBACK = auto()
    """It opens a *callback*: a step that an external system completes with a token.

    The token does not exist yet, so no result can have arrived. A later wait for that callback counts as a `STEP`.
    """


class _Instance(NamedTuple):
    kind: type


class _Unbuilt(NamedTuple):
    """An object that the code has yet to create, with the scope in which its variables are looked up.

    ``source`` is a collection such as ``[a, b]`` (`Display`), the code of an inner function, or a `partial`'s call.
    """

    source: Display | CodeType | Call
    scope: Scope


@dataclass(eq=False, slots=True)
class _Argument(Expression):
    """A parameter's value, which is evaluated in the caller's scope only if it is needed."""

    value: Expression
    caller: Scope


class Ending(NamedTuple):
    """How a generator can end: after a wait at one of the ``inlets``, or, if it ``may_pass``, without any wait."""

    inlets: set[Inlet]
    may_pass: bool
    may_end_in_step: bool
    """Whether its last effect may be one that takes time but needs no message."""


@dataclass(eq=False)
class Scope:
    """One call of a function, from the instruction ``start`` on."""

    code: CodeType
    globals: Mapping[str, Any]
    variables: Mapping[str, Any]
    """The present values of a suspended frame; or, for a call that is yet to come, its `_Argument`s and its closure."""
    start: int = 0
    outer: Scope | None = None
    """For an inner function that is yet to be created, the scope around it."""
    known: dict[str, _Values] = field(default_factory=dict)
    """The variables that have been evaluated."""

    @classmethod
    def of(cls, frame: FrameType) -> Scope:
        """Return the scope of a suspended generator's frame."""
        start = function_of(frame.f_code).suspended_at(frame.f_lasti)
        return cls(frame.f_code, frame.f_globals, frame.f_locals, start)

    @property
    def function(self) -> Function:
        """The function's expressions and control flow."""
        return function_of(self.code)

    @property
    def is_ours(self) -> bool:
        """Whether the function is Raftoral's own."""
        return _is_ours(self.globals.get("__name__"))

    def ahead(self, assignments: Iterable[Assignment]) -> list[Expression]:
        """Return the values of those assignments that the code can still reach."""
        reachable = self.function.reachable(self.start, with_handlers=True)
        return [each.value for each in assignments if each.at in reachable]


class Evaluator:
    """Evaluates expressions for one query, within one budget of `EXPRESSIONS_MAX`.

    The value of a generator is normally its last waits. With ``finds_all``, it is all its waits. With
    ``finds_failures``, its `failures` are added.
    """

    def __init__(self, *, finds_all: bool = False, finds_failures: bool = False) -> None:
        self._finds_all = finds_all
        self._expressions_left, self._nesting = EXPRESSIONS_MAX, 0
        self._namesakes: dict[tuple[str, int], list[MethodType]] = {}
        """The methods of each name that were found from a module, which is identified by its globals."""
        self._is_in_namesake = False
        self._finds_failures = finds_failures

    # ------------------------------------------------------------------ generators
    def ending(self, scope: Scope, exits: Iterable[int]) -> Ending:
        """Return how a generator can come to one of the instructions ``exits``."""
        effects, may_pass = self._last_effects(scope, exits)
        inlets = {each for each in effects if type(each) is Inlet}
        return Ending(inlets, may_pass, may_end_in_step=len(inlets) < len(effects))

    def failures(self, scope: Scope) -> set[Inlet]:
        """Return the inlets of the waits after which a helper or a group that a generator has yet to yield can raise.

        In ``yield from check_withdrawal(); yield from ship()``, the error of the first helper skips the second.
        """
        ahead = scope.function.reachable(scope.start, with_handlers=True)
        yielded = (self._yielded(scope, n) for n in sorted(ahead & scope.function.yields.keys()))
        found = {it for each in yielded for it in each if type(it) is Inlet and it.is_failing}
        # Once the budget is used up, any of the helpers that were not read may be one that raises.
        return found if self._expressions_left > 0 else found | failing(ANY_WAIT)

    def may_block(self, scope: Scope) -> bool:
        """Return whether a generator may still yield an effect that takes time, unless an exception is raised."""
        ahead = scope.function.reachable(scope.start, with_handlers=False)
        yields = ahead & scope.function.yields.keys()
        return any(self._yielded(scope, n) != {_Effect.INSTANT} for n in yields)

    def created_waits(self, scope: Scope) -> list[set[Inlet]]:
        """Return the possible inlets for each call of `ReceiveSignal` or `Update` that a function can still make.

        A wait that is yielded at once, and is surely followed by another effect that takes time, gets none.
        """
        function, found = scope.function, []
        ahead = function.reachable(scope.start, with_handlers=True)
        last, _ = self._last_yields(scope, [*function.returns, *function.raises])
        passed = [each for n, each in function.yields.items() if n not in last]
        for call in (call for n, call in function.calls.items() if n in ahead):
            for callee in self._values(call.callee, scope):
                if callee is waits.ReceiveSignal or callee is waits.Update:
                    effects = () if call in passed else self._create_effect(callee, call, scope)
                    found.append({each for each in effects if type(each) is Inlet})
        return found

    def _last_effects(
        self, scope: Scope, exits: Iterable[int]
    ) -> tuple[set[Inlet | _Effect], bool]:
        """Return the effects of the `_last_yields` that take time, and whether a path has none."""
        last, may_pass = self._last_yields(scope, exits)
        return set[Inlet | _Effect]().union(*last.values()) - {_Effect.INSTANT}, may_pass

    def _last_yields(
        self, scope: Scope, exits: Iterable[int]
    ) -> tuple[dict[int, set[Inlet | _Effect]], bool]:
        """Walk back from the ``exits`` to the nearest yields that take time. Also say if a path has none."""
        function, found, may_pass = scope.function, {}, False
        ahead = function.reachable(scope.start, with_handlers=True)
        todo = sorted(ahead.intersection(function.yields if self._finds_all else exits))
        seen = {*todo}
        while todo:
            if (n := todo.pop()) in function.yields:
                found[n] = effects = self._yielded(scope, n)
                # This yield surely takes time, so no earlier one on this path is last. (With `finds_all`, each yield is
                # in `todo` from the start.)
                if _Effect.INSTANT not in effects or self._finds_all:
                    continue
            # After a caught exception, such as a step's, the generator can end without the waits that would follow.
            if n in function.catches or (n in function.exits and self._may_suppress(scope)):
                found[n] = {_Effect.STEP}
            previous = function.previous.get(n, ())
            # The walk has come back to where the generator is now, without meeting a wait.
            may_pass |= scope.start in previous
            todo += (earlier := ahead.intersection(previous) - seen)
            seen |= earlier
        return found, may_pass

    def may_return_after_error(self, scope: Scope) -> bool:
        """Return whether a function can return from an `except`, or after a `with` has swallowed an error."""

        def is_cancelled(caught: Expression) -> bool:
            # `except Cancelled` runs only when the branch has lost already.
            # An import inside the function is not followed, so for an unknown class the name decides.
            has_name = getattr(caught, "name", "") == Cancelled.__name__
            classes = self._values(caught, scope) or [_UNKNOWN]
            return all(each is Cancelled or (each is _UNKNOWN and has_name) for each in classes)

        may_suppress = self._may_suppress(scope)
        return scope.function.may_return_after_error(
            scope.start, is_cancelled, may_suppress=may_suppress
        )

    def _may_suppress(self, scope: Scope) -> bool:
        """Return whether a `with` in a function may swallow an exception. One that cannot be followed may."""
        return not all(map(_passes_errors_on, self._all(scope.function.managers, scope)))

    def _yielded(self, scope: Scope, n: int) -> set[Inlet | _Effect]:
        # Our own generators, such as a saga's, wait for a message only in the application's code that they call.
        if scope.is_ours:
            return {_Effect.STEP}
        return self._effects(scope.function.yields[n], scope)

    def _effects(self, expression: Expression, scope: Scope) -> set[Inlet | _Effect]:
        """Return what an expression may be if it is yielded."""
        found = {each for value in self._values(expression, scope) for each in self._effect(value)}
        # If nothing was found, the value comes from code that was not followed, such as a function that fills a list.
        return found or {*ANY_WAIT}

    def _effect(self, value: Any) -> Iterable[Inlet | _Effect]:
        kind = type(value)
        if kind is Inlet or kind is _Effect:
            return [value]
        if value is None or kind is str:
            # No effect: the None with which a variable starts, or the name that a `Race` takes before its branches.
            return []
        if kind is waits.ReceiveSignal or kind is waits.Update:
            return [inlet_of_effect(value)]
        if kind is waits.AwaitCallback:
            return [Inlet(CALLBACK, value.pending.path)]
        if kind is GeneratorType:
            if getgeneratorstate(value) != GEN_CREATED:
                return []  # It has been yielded already.
            outcome = self._outcome(Scope.of(value.gi_frame))
            return [it for each in outcome for it in self._effect(each)]
        return _plain_effect(kind) if issubclass(kind, Effect) else ANY_WAIT

    # ------------------------------------------------------------------ expressions
    def _values(self, expression: Expression, scope: Scope) -> _Values:
        """Return the possible values of an expression, each once."""
        self._expressions_left -= 1
        if self._expressions_left < 0 or self._nesting >= NESTING_MAX:
            return [_UNKNOWN]
        self._nesting += 1
        found = {id(each): each for each in self._evaluate(expression, scope)}
        self._nesting -= 1
        return [*found.values()] if len(found) <= OBJECTS_MAX else _by_class(found.values())

    def _all(self, expressions: Iterable[Expression], scope: Scope) -> _Values:
        return [value for each in expressions for value in self._values(each, scope)]

    def _evaluate(self, expression: Expression, scope: Scope) -> Iterable[Any]:
        match expression:
            case Constant(value):
                return [_Unbuilt(value, scope) if type(value) is CodeType else value]
            case Global(name):
                return [read_global(scope.globals, name, getattr(builtins, name, _UNKNOWN))]
            case Variable(name):
                return self._variable(name, scope)
            case Attribute(of, name):
                present = [it for each in self._values(of, scope) for it in _attribute(each, name)]
                return [*present, *self._assigned(f".{name}", scope)]
            case Item(of, index):
                keys = self._values(index, scope)
                return [it for each in self._values(of, scope) for it in self._items(each, keys)]
            case Each(of):
                # Any element of `of`, as the variable of a `for` loop is.
                return self._elements(of, scope)
            case Result(effect):
                # The value of `yield from effect`.
                return [*map(_result_of, self._effects(effect, scope))]
            case Call():
                return self._call(expression, scope)
            case Joined(parts):
                # An f-string, or the operands of `+`.
                return _joined([self._values(each, scope) for each in parts])
            case Display():
                return [_Unbuilt(expression, scope)]
            case _Argument(value, caller):
                return self._values(value, caller)
            case Either(options):
                return self._all(options, scope)
            case _:
                # An operation for which there is no rule.
                assert isinstance(expression, Computed)
                return self._computed_from(self._all(expression.inputs, scope))

    def _variable(self, name: str, scope: Scope) -> _Values:
        if name in scope.known:
            return scope.known[name]
        # A placeholder that ends the recursion if the variable occurs in its own assignment, as in `name += "!"`.
        scope.known[name] = [_UNKNOWN]
        found: _Values = []
        if name in scope.variables:
            found += self._present_value(name, scope)
        elif scope.outer is not None and name in scope.code.co_freevars:
            found += self._variable(name, scope.outer)
        found += self._assigned(name, scope)
        if any(map(_is_collection, found)) and self._is_lent(name, scope):
            found.append(_UNKNOWN)
        scope.known[name] = found or [_UNKNOWN]
        return scope.known[name]

    def _assigned(self, name: str, scope: Scope) -> _Values:
        """Return what the code may still assign to a variable, or to an attribute such as ``.wait`` of any object."""
        return self._all(scope.ahead(scope.function.assignments.get(name, ())), scope)

    def _is_lent(self, name: str, scope: Scope) -> bool:
        """Return whether another function of the application may add to the collection in a variable."""
        callees = self._all(scope.ahead(scope.function.borrowers.get(name, ())), scope)
        is_passed = any(type(each) in (FunctionType, MethodType, _Unbuilt) for each in callees)
        # An inner function can reach a variable in `co_cellvars` without being passed it.
        return is_passed or name in scope.code.co_cellvars

    def _present_value(self, name: str, scope: Scope) -> _Values:
        """Return what a variable holds at the start of its scope, unless the code replaces that before any use."""
        code, value = scope.code, scope.variables[name]
        if type(value) is _Argument:
            return self._values(value, scope)
        # Another branch can assign a variable of a closure, or change a list that was passed to both branches.
        if name in code.co_freevars or name in code.co_cellvars:
            return _or_changed(value)
        # Drop the value if the code assigns the variable before reading it (`is_live` is false). Keep it if nothing
        # assigns it, even if nothing reads it again: a `for` loop that is under way may be iterating over it.
        is_assigned = any(scope.ahead(scope.function.assignments.get(name, ())))
        if is_assigned and not scope.function.is_live(name, scope.start):
            return []
        is_parameter = name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return _or_changed(value) if is_parameter and _is_collection(value) else [value]

    def _elements(self, iterated: Expression, scope: Scope) -> _Values:
        # In `Race(None, *waits())`, each effect that the generator yields becomes a branch, and not only its last.
        before = self._finds_all
        self._finds_all = before or isinstance(iterated, Call)
        collections = self._values(iterated, scope)
        self._finds_all = before
        return [it for each in collections for it in self._iterate(each)]

    def _iterate(self, collection: Any) -> _Values:
        """Return what a loop over a value may give."""
        if type(collection) is dict:
            return [*collection]
        if type(collection) is _Unbuilt and isinstance(source := collection.source, Display):
            return self._all(source.keys or source.values, collection.scope)
        return self._items(collection, [_UNKNOWN])

    def _items(self, collection: Any, keys: _Values) -> _Values:
        """Return what a value may have under one of these keys or indexes."""
        kind = type(collection)
        if kind is dict:
            # Any other key might run the application's `__hash__`.
            if all(type(key) in (str, int) and key in collection for key in keys):
                return [collection[key] for key in keys]
            return [*collection.values()]
        if any(type(key) is slice for key in keys):
            return self._computed_from([collection])
        if kind in _SEQUENCES:
            return [*collection]
        if kind is _Unbuilt and isinstance(collection.source, Display):
            return self._all(collection.source.values, collection.scope)
        # This is no collection. But `_computed_from` represents a slice such as `waits[1:]` by its elements, so the
        # value may itself be the item that is asked for.
        return [_UNKNOWN, collection]

    def _computed_from(self, inputs: _Values) -> _Values:
        """Return the result of an operation that has no rule. It may be an element, as that of ``waits.pop()`` is."""
        found = [_UNKNOWN]
        for each in filter(_is_collection, inputs):
            found += [*self._items(each, [_UNKNOWN]), *self._iterate(each)]
        return found

    # ------------------------------------------------------------------ calls
    def _call(self, call: Call, scope: Scope) -> Iterator[Any]:
        if isinstance(method := call.callee, Attribute):
            for receiver in self._values(method.of, scope):
                yield from self._call_method(receiver, method.name, call, scope)
            for callee in self._assigned(f".{method.name}", scope):
                yield from self._call_value(callee, call, scope)
        else:
            for callee in self._values(call.callee, scope):
                yield from self._call_value(callee, call, scope)

    def _call_method(self, receiver: Any, name: str, call: Call, scope: Scope) -> Iterable[Any]:
        kind = type(receiver)
        if kind is Inlet or kind is _Effect or issubclass(kind, Effect):
            effects = self._effect(receiver)
            # After `.enough(2)`, a `Parallel` can end without some of its branches. After `.tolerate()`, a failed step
            # can end a branch before its wait. So an inlet no longer depends on the others (`_alone`), and the group
            # may need no message at all.
            if name in ("enough", "tolerate"):
                return [*map(_alone, effects), _Effect.STEP]
            # Any other option, such as `.timeout()`, does not change which message is awaited.
            return effects
        # `Pending` is the handle of a callback that is open already, so its result may have arrived.
        if kind is waits.Pending and name == "wait":
            return [Inlet(CALLBACK, receiver.path)]
        if kind is str and name in _PLACEHOLDERS:
            return [_Text(_PLACEHOLDERS[name].sub(ANY_TEXT, receiver))]
        if _is_collection(receiver):
            return self._computed_from([receiver, *self._all(call.args, scope)])
        if name in _INSTANT_METHODS and (
            receiver is _HANDLE or kind in (Cell, waits.AcceptedUpdate)
        ):
            return [_Effect.INSTANT]
        methods = _attribute(receiver, name)
        found = [it for each in methods for it in self._call_value(each, call, scope)]
        return (
            [*found, *self._waits_of_namesakes(name, call, scope)]
            if receiver is _UNKNOWN
            else found
        )

    def _waits_of_namesakes(self, name: str, call: Call, scope: Scope) -> list[Inlet]:
        """Return the last waits of each method of this name, for ``order.confirm()`` with an unknown ``order``."""
        # Wrappers that each call `self.inner.run()` would otherwise be followed in every order.
        if self._is_in_namesake:
            return []
        if (key := (name, id(scope.globals))) not in self._namesakes:
            self._namesakes[key] = [*_methods_named(name, scope.globals)]
        self._is_in_namesake = True
        values = [it for each in self._namesakes[key] for it in self._call_value(each, call, scope)]
        self._is_in_namesake = False
        return [each for each in values if type(each) is Inlet]

    def _call_value(self, callee: Any, call: Call, scope: Scope) -> Iterable[Any]:
        kind = type(callee)
        if callee is None:
            return []  # The None with which a variable starts cannot be called.
        # These are what our decorators return. Calling one calls the decorated function.
        if issubclass(kind, (Workflow, Activity)):
            return self._call_value(stored_attribute(callee, "function"), call, scope)
        if kind is MethodType:
            args = (Constant(callee.__self__), *call.args)
            bound = Call(call.callee, args, call.keywords, call.unpacked)
            return self._call_value(callee.__func__, bound, scope)
        if kind is _Instance:
            return self._call_method(callee, "__call__", call, scope)
        # The callee is a `partial`.
        if kind is _Unbuilt and isinstance(given := callee.source, Call):
            return self._values(_completed(given, callee.scope, call), scope)
        # This is written in C, but workflows that handle money often use it. Its manager passes errors on.
        if callee is decimal.localcontext:
            return [_Instance(nullcontext)]
        if callee is getattr and len(call.args) > 1:
            return self._getattr(call, scope)
        if (built := _standard_call(callee, call)) is not None:
            return [_Unbuilt(built, scope)]
        if issubclass(kind, type) and issubclass(callee, Effect):
            return self._create_effect(callee, call, scope)
        if (kind is FunctionType or issubclass(kind, type)) and _is_ours(callee.__module__):
            return [_Effect.STEP]  # Such as `RunRef(id)`: another run, whose methods return steps.
        # Calling a plain class gives an instance. With another metaclass, such as an enum's, it may give anything.
        if kind in (type, ABCMeta) and callee.__module__ != "builtins":
            return [_Instance(callee)]
        if kind is FunctionType:
            return self._outcome(_scope_of_call(callee, call, scope))
        if kind is _Unbuilt and type(code := callee.source) is CodeType:
            parameters = _parameters(code, call, scope, defaults={})
            return self._outcome(Scope(code, callee.scope.globals, parameters, outer=callee.scope))
        return self._computed_from(self._all(call.args, scope))

    def _getattr(self, call: Call, scope: Scope) -> Iterator[Any]:
        """Yield the values of a call such as ``getattr(self, f"step_{name}", None)``."""
        holder, name, *default = call.args
        yield from self._all(default, scope)
        names = self._values(name, scope)
        for each in self._values(holder, scope):
            for inlet in _named(Inlet("", ""), names):
                # For a name that is only partly known, take every attribute that fits it.
                fitting = filter(inlet.takes, _members(each)) if inlet.is_pattern else [inlet.name]
                found = [value for it in fitting for value in _attribute(each, it)]
                yield from found or [_UNKNOWN]

    def _outcome(self, scope: Scope) -> Iterable[Any]:
        """Return what a call gives. A generator function, or *helper*, stands for its last effects."""
        function = scope.function
        if scope.code.co_name == "<genexpr>":
            return [_Unbuilt(Display([*function.yields.values()]), scope)]
        if not scope.code.co_flags & CO_GENERATOR:
            return self._all(function.returns.values(), scope)
        effects, may_pass = self._last_effects(scope, [*function.returns, *function.raises])
        if function.raises and not self._finds_all:
            effects |= failing(self.ending(scope, function.raises).inlets)
        if self._finds_failures:
            effects |= self.failures(scope)
        return [*effects, *([_Effect.INSTANT] if may_pass else [])] or [_Effect.STEP]

    def _create_effect(self, kind: Any, call: Call, scope: Scope) -> Iterable[Inlet | _Effect]:
        """Return what a call of the effect's class ``kind`` stands for, judging by its arguments."""
        if kind is waits.ReceiveSignal:
            outbox = self._values(call.keywords.get("outbox", ANYTHING), scope)
            inlet = Inlet(SIGNAL, "", outbox=any(each is not False for each in outbox))
            return _named(inlet, self._values(_argument(call, 0, "name"), scope))
        if kind is waits.Update:
            return _named(Inlet(UPDATE, ""), self._values(_argument(call, 0, "name"), scope))
        # `Saga(body)` runs a generator, and undoes its steps if it fails. It waits for whatever the body waits for.
        if kind is Saga:
            return self._effects(_argument(call, 0, "body"), scope)
        # `ForEach(key, items, body)` runs `body(item)` as a branch for each item.
        if kind is ForEach:
            item = Each(_argument(call, 1, "items"))
            return self._effects(Call(_argument(call, 2, "body"), (item,)), scope)
        if kind is Race or kind is Parallel:
            branches = [*call.args[1:], *call.keywords.values()]  # The first argument is the key.
            listed = [self._effects(each, scope) for each in branches]
            found = set[Inlet | _Effect]().union(*listed)
            if call.unpacked:
                found |= self._effects(Either(call.unpacked), scope)
            return found if kind is Race else _in_parallel(found, listed)
        return _plain_effect(kind)


def inlet_of_effect(effect: waits.ReceiveSignal[Any] | waits.Update[Any]) -> Inlet:
    """Return the inlet of a wait that the code has already created."""
    if isinstance(effect, waits.ReceiveSignal):
        return Inlet(SIGNAL, effect.name, effect.outbox)
    return Inlet(UPDATE, effect.name)


def _passes_errors_on(manager: Any) -> bool:
    """Return whether a context manager is known never to swallow an exception."""
    # That is the value of a call of one of our own functions, such as `scope`.
    if manager is _Effect.STEP:
        return True
    kind = manager.kind if type(manager) is _Instance else type(manager)
    leave = getattr_static(kind, "__exit__", None)
    if type(leave) is not FunctionType:
        # Those that are written in C, such as a lock's, only release something. An unknown value has no such method.
        return type(leave) is MethodDescriptorType
    results = function_of(leave.__code__).returns.values()
    return _is_ours(kind.__module__) or all(type(it) is Constant and not it.value for it in results)


def _standard_call(callee: Any, call: Call) -> Display | Call | None:
    """Return the result of `partial`, `map`, `list` or the like, which often build branches; None for other callees."""
    if not call.args or call.unpacked:
        return None
    first, *others = call.args
    if callee is partial:
        return Call(first, (*others,), call.keywords)
    if callee is map:
        return Display([Call(first, (*map(Each, others),))])
    is_copy = any(callee is each for each in (list, tuple, sorted, reversed))
    return Display([Each(first)]) if is_copy else None


def _completed(given: Call, scope: Scope, call: Call) -> Call:
    """Return the ``call`` of a `partial`, with the arguments that it was ``given`` in another ``scope``."""
    args = (*(_Argument(each, scope) for each in given.args), *call.args)
    keywords = {name: _Argument(each, scope) for name, each in given.keywords.items()}
    return Call(_Argument(given.callee, scope), args, keywords | call.keywords, call.unpacked)


def _result_of(effect: Inlet | _Effect) -> _Text | _Effect:
    """Return the value that the code gets from yielding an effect, as far as its methods are known."""
    if effect is _Effect.CALLBACK:
        # This stands for the callback's handle. A method of a `STEP`, here `.wait()`, gives a `STEP` again.
        return _Effect.STEP
    is_update = isinstance(effect, Inlet) and effect.kind == UPDATE
    return _HANDLE if is_update or effect is _Effect.INSTANT else _UNKNOWN


def _by_class(values: Iterable[Any]) -> _Values:
    """Replace the application's objects by one `_Instance` of each class. Texts, effects and the like stay."""
    kept: _Values = []
    kinds: dict[int, type] = {}
    for each in values:
        kind = type(each)
        is_special = issubclass(kind, (str, type, Effect, Enum, partial))
        if is_special or kind.__module__ == "builtins" or _is_ours(kind.__module__):
            kept.append(each)
        else:
            kinds[id(kind)] = kind
    return [*kept, *map(_Instance, kinds.values())]


def _is_ours(module: object) -> bool:
    return type(module) is str and module.startswith("raftoral.")


def _is_collection(value: Any) -> bool:
    if type(value) is _Unbuilt:
        return isinstance(value.source, Display)
    return type(value) is dict or type(value) in _SEQUENCES


def _plain_effect(kind: type[Effect[Any]]) -> Iterable[Inlet | _Effect]:
    """Return what an effect is whose arguments are not looked at."""
    may_wait = issubclass(kind, (waits.ReceiveSignal, waits.Update, Group, Saga))
    # An application's own effect may yield anything in its `__iter__`.
    if may_wait or not _is_ours(kind.__iter__.__module__):
        return ANY_WAIT
    if kind is waits.Callback:
        return [_Effect.CALLBACK]
    return [_Effect.INSTANT if kind in _INSTANT_EFFECTS else _Effect.STEP]


def failing(inlets: Iterable[Inlet]) -> set[Inlet]:
    """Mark the inlets of waits that can be followed by a `raise`."""
    return {each._replace(is_failing=True) for each in inlets}


def _in_parallel(
    effects: set[Inlet | _Effect], branches: list[set[Inlet | _Effect]]
) -> Iterator[Inlet | _Effect]:
    """Yield the effects of a `Parallel`, where a message ends the group only if the other branches have theirs."""
    inlets = ([it for it in each if type(it) is Inlet] for each in branches)
    # A branch that can also end without a message needs none.
    needed = [(*its,) for its, each in zip(inlets, branches, strict=True) if len(its) == len(each)]
    for each in effects:
        if isinstance(each, Inlet) and each.is_failing:
            yield each  # The error of one branch ends the group.
        elif isinstance(each, Inlet):
            # `beside` lists, for each branch that needs a message, the inlets at which it may get one.
            yield each._replace(beside=(*each.beside, *needed))
        elif not needed:
            yield each


def _alone(effect: Inlet | _Effect) -> Inlet | _Effect:
    """Return an effect without the condition that the other branches of its `Parallel` get their messages too."""
    return effect._replace(beside=()) if isinstance(effect, Inlet) else effect


def _named(inlet: Inlet, names: _Values) -> Iterator[Inlet]:
    """Yield an inlet with each name that it may have."""
    for name in [each for each in names if each is not None] or [_UNKNOWN]:
        # The events of a `Topic` arrive as signals, and `ReceiveSignal` accepts the topic in place of their name.
        if type(name) is Topic:
            yield inlet._replace(name=name.signal_name)
        elif issubclass(type(name), str):
            yield inlet._replace(name=str.__str__(name))
        else:
            text = name if type(name) is _Text else _UNKNOWN
            yield inlet._replace(name=text.pattern, is_pattern=True)


def _joined(parts: list[_Values]) -> _Values:
    """Return the values of an f-string or a sum."""
    if all(_is_collection(each) for part in parts for each in part):
        return [each for part in parts for each in part]  # A sum of lists has the elements of both.
    # Only a plain `str` is sure to be formatted as itself.
    texts = [{it if type(it) in (str, _Text) else _UNKNOWN for it in part} for part in parts]
    if prod(map(len, texts)) > TEXTS_MAX:
        texts = [each if len(each) == 1 else {_UNKNOWN} for each in texts]
    found: _Values = [each for part in parts for each in part if _is_collection(each)]
    for chosen in product(*texts):
        text = "".join(each if type(each) is str else each.pattern for each in chosen)
        found.append(text if all(type(each) is str for each in chosen) else _Text(text))
    return found


def _attribute(of: Any, name: str) -> _Values:
    """Return the values of an attribute. One that a property or ``__getattr__`` computes is unknown."""
    kind = type(of)
    if kind in (_Text, _Unbuilt, _Effect, Inlet):
        return [_UNKNOWN]
    if kind is _Instance:
        method = getattr_static(of.kind, name, None)
        if type(method) is FunctionType:
            return [MethodType(method, of)]
        return (
            _attribute(of.kind, name) if type(method) in (staticmethod, classmethod) else [_UNKNOWN]
        )
    if of is None:
        return []  # The None with which a variable starts.
    if is_proxy(of):
        return [_UNKNOWN]  # Even to read its `__dict__` may evaluate a lazy one.
    if of is sys.modules["raftoral"]:
        return [getattr(of, name, _UNKNOWN)]  # It imports its names on first use.
    if kind is ModuleType:
        return [_UNKNOWN if (value := read_member(of, name)) is None else value]
    if issubclass(kind, Enum) and name in ("name", "value"):
        return [stored_attribute(of, f"_{name}_")]
    is_class = issubclass(kind, type)
    if is_class and issubclass(of, Enum) and name in of.__members__:
        return [of.__members__[name]]
    member = getattr_static(of, name, _UNKNOWN)
    if type(member) is staticmethod:
        return [member.__func__]
    if type(member) is classmethod:
        return [MethodType(member.__func__, of if is_class else kind)]
    if is_class:
        # A descriptor is the application's code, such as an ORM's `Order.query`, and must not run.
        is_computed = type(member) is not FunctionType and hasattr(type(member), "__get__")
        return [_UNKNOWN if is_computed else member]
    if type(member) is FunctionType and member is getattr_static(kind, name, None):
        return [MethodType(member, of)]
    value = stored_attribute(of, name)
    return [_UNKNOWN] if value is None else _or_changed(value)


def _members(of: Any) -> list[str]:
    """Return the names of an object's attributes, without calling its ``__dir__``. Special methods are left out."""
    kind = of.kind if type(of) is _Instance else type(of)
    if kind in (_Text, _Unbuilt, _Effect, Inlet) or is_proxy(of):
        return []
    classes = of.__mro__ if issubclass(type(of), type) else kind.__mro__
    namespaces = [*map(vars, classes), stored_attribute(of, "__dict__") or {}]
    return [name for each in namespaces for name in each if not name.startswith("__")]


def _methods_named(name: str, names: Mapping[str, Any]) -> Iterator[MethodType]:
    """Yield the methods of this name of all classes that a step's result may have, given a module's globals.

    Those are the classes in that module, in the modules that it imports, and in the modules of its activities.
    """
    modules = {id(names): names}
    for value in [*names.values()]:
        function = (
            stored_attribute(value, "function") if issubclass(type(value), Activity) else None
        )
        if type(function) is FunctionType:
            modules[id(function.__globals__)] = function.__globals__
        elif type(value) is ModuleType:
            modules[id(vars(value))] = vars(value)
    values = [each for module in modules.values() for each in [*module.values()]]
    for kind in {id(each): each for each in values if issubclass(type(each), type)}.values():
        method = getattr_static(kind, name, None)
        # Only a function that can yield or name an effect is worth following.
        if type(method) is FunctionType and not _is_ours(method.__module__):
            code = method.__code__
            if code.co_flags & CO_GENERATOR or not _WAIT_CLASSES.isdisjoint(code.co_names):
                yield MethodType(method, _Instance(kind))


def _or_changed(value: Any) -> _Values:
    """Return the values of a name or a list that other code may change before it is used."""
    may_change = value is None or issubclass(type(value), (str, Enum, list, dict, set))
    return [value, _UNKNOWN] if may_change else [value]


def _argument(call: Call, position: int, name: str) -> Expression:
    """Return what a call passes for a parameter without a default."""
    if position < len(call.args):
        return call.args[position]
    return call.keywords.get(name) or Either((*call.unpacked, ANYTHING))


def _scope_of_call(function: FunctionType, call: Call, caller: Scope) -> Scope:
    """Return the scope of a call that is yet to come, with the function's parameters and its closure."""
    code = function.__code__
    positional = code.co_varnames[: code.co_argcount]
    defaults = dict(zip(positional[::-1], (function.__defaults__ or ())[::-1], strict=False))
    variables = _parameters(code, call, caller, defaults | (function.__kwdefaults__ or {}))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            variables[name] = cell.cell_contents
        except ValueError:  # The function around it has not assigned the variable yet.
            variables[name] = _UNKNOWN
    return Scope(code, function.__globals__, variables)


def _parameters(
    code: CodeType, call: Call, caller: Scope, defaults: Mapping[str, Any]
) -> dict[str, Any]:
    """Bind the arguments of a call to the parameters of a function."""
    count = code.co_argcount + code.co_kwonlyargcount
    found: dict[str, Any] = {}
    for position, name in enumerate(code.co_varnames[:count]):
        is_positional = position < min(code.co_argcount, len(call.args))
        if is_positional or name in call.keywords or call.unpacked or name not in defaults:
            passed = _argument(call, position if is_positional else len(call.args), name)
            found[name] = _Argument(passed, caller)
        else:
            found[name] = defaults[name]
    # `*args` and `**kwargs` follow the named parameters.
    rest = iter(code.co_varnames[count:])
    if code.co_flags & CO_VARARGS:
        extra = Display([*call.args[code.co_argcount :], *call.unpacked])
        found[next(rest)] = _Argument(extra, caller)
    if code.co_flags & CO_VARKEYWORDS:
        values = [each for name, each in call.keywords.items() if name not in found]
        found[next(rest)] = _Argument(Display([*values, *call.unpacked], [ANYTHING]), caller)
    return found

"""Finds the waits that a busy branch has access to, when its code does not show which effect it will yield.

A branch of a race sends a reminder, and ends with ``yield from HANDLERS.lookup(claim.kind)()``. The look-ahead
(`raftoral.replay.bytecode.evaluation`) cannot tell what `lookup` returns. The signal ``withdraw`` is in the mailbox,
and now ``approve`` arrives for the other branch. If the handler waits for ``withdraw``, the approval must not win. If
no handler does, the approval must not be delayed either.

Whatever the branch yields comes from code or data that it can get hold of. So this module starts at the branch's
variables and at the names in its remaining code, and follows references as a garbage collector does: from ``HANDLERS``
to its dict, to each handler, and to the names in the handler's code. It collects every wait that it meets.

A class or a module is not followed whole, since that would reach the entire application. One of its members counts only
if some code that was reached uses that name, or looks up names with `getattr` or the like. Compilers call this *rapid
type analysis*. None of the application's code runs, apart from a ``lazy import``.

A wait is returned as its `Inlet`: a kind of message and a name, such as the signal ``withdraw``. `ANY_WAIT` stands for
all signals and updates. A `Scope` is one call of a function, with its variables, from the instruction ``start`` on.

The same search tells whether a branch can get at a ``raise``, and so may leave even an endless loop
(`can_reach_raise`).
"""

from __future__ import annotations

import dis
import gc
import re
import sys
from enum import Enum
from inspect import getattr_static
from types import CodeType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import TYPE_CHECKING, Any, Final

import raftoral
from raftoral.introspection import read_global, stored_attribute
from raftoral.replay.bytecode.evaluation import ANY_WAIT, Evaluator, Scope, inlet_of_effect
from raftoral.replay.bytecode.expressions import Call, Constant, Global
from raftoral.replay.effects.activities import Activity
from raftoral.replay.effects.waits import Pending, ReceiveSignal, Update
from raftoral.replay.errors.frames import is_own_module
from raftoral.replay.inlets import CALLBACK, Inlet

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

OBJECTS_MAX: Final = 1_000_000
"""How many objects one search visits, so that it does not stall the node. With more, any wait counts as reachable."""

# Code that uses one of these names can get at a member whose name it does not spell out.
_REFLECTION: Final = frozenset(
    {"getattr", "getattr_static", "attrgetter", "methodcaller", "getmembers", "vars", "__dict__"}
)
# Code that uses one of these can get at code to which nothing refers.
_LOADERS: Final = frozenset({"eval", "exec", "import_module", "__import__", "__subclasses__"})
_COLLECTIONS: Final = (dict, list, tuple)
_WAIT_CLASSES: Final = (ReceiveSignal, Update)

type _Namespace = Mapping[str, Any]


def reachable_waits(scopes: Sequence[Scope]) -> set[Inlet]:
    """Return the inlets of all waits that some suspended frames can create or get hold of."""
    return _search_from(scopes).inlets


def can_reach_raise(scopes: Sequence[Scope]) -> bool:
    """Return whether some suspended frames can get at code of the application that has a ``raise``."""
    return _search_from(scopes).has_raise


def _search_from(scopes: Sequence[Scope]) -> _Search:
    # The packages of these frames count as the application, even if they are installed like a library.
    search = _Search({str(each.globals.get("__name__")).partition(".")[0] for each in scopes})
    for scope in scopes:
        search.add_frame(scope)
    search.run()
    return search


class _Search:
    def __init__(self, packages: set[str]) -> None:
        self._packages = packages - sys.stdlib_module_names - {"raftoral"}
        self.inlets: set[Inlet] = set()
        self.has_raise = False
        self._todo: list[Any] = []
        self._seen: dict[int, Any] = {}
        """The visited objects by their `id`, since hashing one could run the application's code."""
        self._names: set[str] = set()
        """The global and attribute names that the code found so far uses."""
        self._members: list[tuple[_Namespace, set[str]]] = []
        """The namespace of each class and module found so far, with the names in it that are yet to be followed."""

    def run(self) -> None:
        """Follow references until nothing new is found."""
        while self._todo:
            while self._todo:
                if id(value := self._todo.pop()) not in self._seen:
                    self._seen[id(value)] = value
                    self._visit(value)
                if len(self._seen) > OBJECTS_MAX:
                    self.inlets.update(ANY_WAIT)
                    return
            # The code that was just found may use more members of a class that was found earlier.
            self._follow_used_members()

    def _follow_used_members(self) -> None:
        is_reflective = not _REFLECTION.isdisjoint(self._names)
        for namespace, left in self._members:
            # Python itself calls a special method such as `__iter__`, so no code needs to name it.
            used = {it for it in left if is_reflective or it in self._names or it.endswith("__")}
            left.difference_update(used)
            self._todo += (read_global(namespace, name) for name in used)

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if kind in _COLLECTIONS:  # The commonest case by far.
            self._todo += filter(gc.is_tracked, gc.get_referents(value))
        elif kind is FunctionType:
            self._visit_function(value)
        elif kind is GeneratorType:
            if value.gi_frame is not None and self._is_followed(value.gi_frame.f_globals):
                self.add_frame(Scope.of(value.gi_frame))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif kind is ModuleType:
            if self._is_followed(vars(value)):
                # A module's special names, such as `__builtins__` and `__spec__`, lead to all other modules.
                self._members.append((vars(value), {it for it in vars(value) if it[:2] != "__"}))
        elif kind in _WAIT_CLASSES:
            self.inlets.add(inlet_of_effect(value))
        elif kind is Pending:
            # The handle of a callback that is open already, so its result may have arrived.
            self.inlets.add(Inlet(CALLBACK, value.path))
        elif issubclass(kind, Activity):
            self._todo += _result_classes(stored_attribute(value, "function"))
        elif kind is not FrameType and not _is_engine(kind):
            # Numbers and texts are not tracked by the collector, and refer to nothing.
            self._todo += filter(gc.is_tracked, gc.get_referents(value))

    def _visit_function(self, function: FunctionType) -> None:
        # Also for a library's function: a decorator keeps the application's function in its closure.
        self._todo += (function.__closure__, function.__defaults__, function.__kwdefaults__)
        self._todo.append(vars(function))
        if self._is_followed(function.__globals__):
            self._add_code(Scope(function.__code__, function.__globals__, {}))

    def _visit_class(self, kind: type) -> None:
        if issubclass(kind, _WAIT_CLASSES):
            self.inlets.update(ANY_WAIT)  # Whoever holds the class can create a wait for any name.
        if issubclass(kind, Enum):
            self._todo += kind.__members__.values()  # `Kind[text]` gets a member without naming it.
        for base in kind.__mro__:
            module = sys.modules.get(base.__module__)
            if module is None or self._is_followed(vars(module)):
                self._members.append((vars(base), {*vars(base)}))

    def add_frame(self, scope: Scope) -> None:
        """Follow the variables of a suspended frame, and the code that it has yet to run."""
        self._todo += scope.variables.values()
        if self._is_followed(scope.globals):
            self._add_code(scope)

    def _add_code(self, scope: Scope) -> None:
        """Collect the waits that some code creates, and follow the names that it uses and the functions inside it."""
        self.has_raise |= _has_own_raise(scope)
        names = self._scan_instructions(scope)
        self._names.update(names)
        if not _LOADERS.isdisjoint(names):
            self.inlets.update(ANY_WAIT)
        # Through `globals()`, the code can get at all of its module.
        if "globals" in names:
            self._todo += (it for name, it in [*scope.globals.items()] if name[:2] != "__")
        # An attribute's name is looked up among the globals too. That can only add to the result.
        values = [read_global(scope.globals, name, _wait_class_named(name)) for name in names]
        self._todo += (each for each in values if not _is_wait_class(each))
        if mentions := sum(map(_is_wait_class, values)):
            created = Evaluator().created_waits(scope)
            self.inlets.update(*created)
            # As in `map(ReceiveSignal, names)`, the class is passed on, and other code may call it with any name.
            if len(created) < mentions:
                self.inlets.update(ANY_WAIT)

    def _scan_instructions(self, scope: Scope) -> list[str]:
        """Follow the inner functions and the imports of some code, and return the names that it uses, with repeats."""
        names: list[str] = []
        for each in scope.function.instructions_after(scope.start):
            if type(each.argval) is CodeType:
                self._add_code(Scope(each.argval, scope.globals, {}, outer=scope))
            elif each.opname == "IMPORT_NAME":
                self._add_import(each.argval)
            elif each.opname == "MATCH_CLASS":
                names.append("__dict__")  # A class pattern reads attributes, as reflection does.
            elif each.opcode in dis.hasname:
                names.append(each.argval)
        # `getattr(self, "kind", None)` spells its name out. It counts as a use of `kind`, and not as reflection.
        for name in _spelled_lookups(scope):
            # The compiler may copy a call without the load of its function, so there may be more calls than loads.
            if "getattr" in names:
                names.remove("getattr")
            names.append(name)
        return names

    def _add_import(self, name: str) -> None:
        """Follow an import statement inside a function. `import shop.steps` gives the package ``shop``."""
        package = name.partition(".")[0]
        if name in sys.modules:
            self._todo += (sys.modules[name], sys.modules.get(package))
        elif package not in sys.stdlib_module_names:
            self.inlets.update(ANY_WAIT)  # The import is relative, or the module is not loaded yet.

    def _is_followed(self, module: _Namespace) -> bool:
        """Return whether a module's code can create waits: it is the application's, or a library built on Raftoral."""
        name, file = str(module.get("__name__")), str(module.get("__file__"))
        if name.partition(".")[0] == "raftoral":
            return False
        return (
            # Even without a package of the application (""), a module counts as its own if it is no library.
            any(is_own_module(name, file, each) for each in self._packages or [""])
            or module.get("raftoral") is raftoral
            or any(module.get(each.__name__) is each for each in _WAIT_CLASSES)
        )


def _has_own_raise(scope: Scope) -> bool:
    """Return whether some code can still raise an error of its own. A bare ``raise`` only passes one on."""
    function, code = scope.function, scope.code
    # Ignore the functions with a `raise` that Python generates: for annotations, for type aliases (with the hidden
    # parameter `.format`), and the `__setattr__` and `__delattr__` of a frozen dataclass.
    is_for_types = code.co_name == "__annotate__" or ".format" in code.co_varnames
    if is_for_types or (code.co_filename == "<string>" and code.co_name.endswith("attr__")):
        return False
    ahead = function.reachable(scope.start, with_handlers=True)
    return not ahead.isdisjoint(function.raises - function.bare_raises)


def _spelled_lookups(scope: Scope) -> Iterator[str]:
    """Yield the name in each remaining call of `getattr` that has a constant one."""
    ahead = scope.function.reachable(scope.start, with_handlers=True)
    for n, call in scope.function.calls.items():
        match call:
            case Call(Global("getattr"), [_, Constant(str(name)), *_]) if n in ahead:
                yield name
            case _:
                pass


def _is_wait_class(value: object) -> bool:
    return any(value is each for each in _WAIT_CLASSES)


def _wait_class_named(name: str) -> type | None:
    """Return the class for the attribute in ``raftoral.ReceiveSignal``; None for any other name."""
    return next((each for each in _WAIT_CLASSES if each.__name__ == name), None)


def _is_engine(kind: type) -> bool:
    """Return whether a class is Raftoral's own and no part of an effect. Its objects lead to all branches and runs."""
    module = getattr_static(kind, "__module__", None)
    is_ours = type(module) is str and module.startswith("raftoral.")
    return is_ours and not kind.__module__.startswith("raftoral.replay.effects.")


def _result_classes(activity: object) -> Iterator[type]:
    """Yield the classes that an activity names in its body or its annotations, since a branch may get one of them.

    The body itself is not followed: it runs outside the workflow, so it cannot wait for a message.
    """
    if type(activity) is not FunctionType:
        return
    names = [*activity.__code__.co_names]
    if type(annotate := activity.__annotate__) is FunctionType:
        # With `from __future__ import annotations`, the names are inside texts such as "list[Order]".
        texts = (each for each in annotate.__code__.co_consts if type(each) is str)
        names += (*annotate.__code__.co_names, *re.findall(r"\w+", " ".join(texts)))
    values: list[Any] = [activity.__globals__.get(name) for name in names]
    yield from (each for each in values if issubclass(type(each), type))

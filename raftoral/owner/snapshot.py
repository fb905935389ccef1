"""Detects and reverts the changes that an update handler makes to the variables of its workflow.

A cart's workflow waits at ``Update("add", Item, add)``, and its handler ``add`` does ``items.append(item)``. After a
crash, the variables are rebuilt by replaying the history, so that replay must call the handler too. A handler that only
reads need not be called again. And if the update's event is not committed after all, the item must leave the list.
Python says neither whether a function has changed something, nor how to undo it.

So the node that executes the run takes a `Snapshot` of everything that the handler can reach through its closure, its
defaults and the object that it is bound to (`raftoral.owner.updates`). It copies no objects. For each mutable one it
keeps a `_Watch`: a shallow list of its content, and a function that writes that list back. State that cannot be shown
to be unchanged counts as changed, so a type that this module does not know loses nothing.

Objects that existed before the run (globals, and the closure of the workflow's function) are not the run's state. Other
threads may be using them, so they are neither compared nor reverted.
"""

from __future__ import annotations

import gc
import sys
from array import array
from ast import literal_eval
from collections import OrderedDict, defaultdict, deque
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from io import BytesIO, StringIO
from itertools import count
from logging import Logger
from math import inf
from operator import is_
from pathlib import PurePath
from re import Pattern
from types import (
    BuiltinMethodType,
    CellType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.caches import is_global
from raftoral.owner.layouts import is_immutable_class, native_base, slot_names
from raftoral.replay.effects import Cell
from raftoral.values.limits import after_conversion

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

_IMMUTABLE_TYPES: Final = frozenset({type(None), bool, int, float, complex, str, bytes, range})

_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)

_CONSTANT_BASES: Final = _IMMUTABLE_TYPES | {
    object, Decimal, date, datetime, time, timedelta, timezone, Pattern, MethodDescriptorType,
}  # fmt: skip
"""The *native bases* whose instances can change only in their attributes.

A class's native base is the nearest one that stores more than attributes, such as `list` for ``class Cart(list)``.
"""

_READABLE_BASES: Final = frozenset(
    {
        *_CONTAINERS, OrderedDict, defaultdict, bytearray, array, StringIO, BytesIO, count, partial,
        MappingProxyType, type({}.keys()), type({}.values()), type({}.items()),
    }
)  # fmt: skip
"""Native bases whose whole content a `Snapshot` reads."""

_OPAQUE_PACKAGES: Final = frozenset(
    {"asyncio", "concurrent", "ipaddress", "logging", "pathlib", "raftoral", "threading", "typing", "urllib", "weakref"}
)  # fmt: skip
"""Packages whose objects may lead to caches or to other threads' state. They are not read, and so count as changed."""

_EFFECTS_PACKAGE: Final = "raftoral.replay.effects"
_VALUES_MODULE: Final = "raftoral.values"
"""This module and `_EFFECTS_PACKAGE` are not opaque: the objects that they define belong to one run."""

_WATCHES_PER_PASS: Final = 5_000
"""How many watches are handled without a break.

A large state would block the node's loop, and Raft would elect another leader. So between passes this module calls
`after_conversion`, the hook with which long conversions of values let the node send its heartbeats.
"""

_UNSET: Final = object()
"""The content of an empty closure cell or slot."""


class TooLarge(Exception):
    """A handler can reach more items than a `Snapshot` may hold."""


class Change(NamedTuple):
    """What a handler changed: the ``variable`` that leads to it, and whether the change could be ``reverted``."""

    variable: str
    reverted: bool


class _Watch(NamedTuple):
    """One mutable aspect of an object. ``read`` returns its state as a list, and ``write`` restores that.

    ``write`` is None if the state cannot be restored. ``before`` is the state before the handler ran, and
    ``variable`` names the handler's variable that leads to the object.
    """

    variable: str
    read: Callable[[], list[Any]]
    write: Callable[[list[Any]], object] | None
    before: list[Any]
    is_added_by_read: Callable[[Any, Any], bool] | None
    """For a mapping: whether an added key and value result from merely reading it."""


class Snapshot:
    """The state that a handler can reach, before it is called. The cost grows with the size of that state."""

    def __init__(
        self,
        handler: Callable[..., Any],
        workflow: object,
        items_max: int | None = None,
        object_cost: int = 1,
    ) -> None:
        """``workflow`` is the run's generator. Raises `TooLarge` beyond ``items_max`` items.

        Each object counts as ``object_cost`` items, besides those that it holds.
        """
        self.is_complete = True
        """Whether all of the state can be read. Otherwise `revert` covers only a part of it."""
        # How many more items it may take.
        self._room = inf if items_max is None else items_max
        self._watches: list[_Watch] = []
        self._counters: list[tuple[str, Any, str]] = []
        """(variable, counter, its `repr`) for each `itertools.count`. Only the `repr` shows a counter's state."""
        # Objects that count as seen are never visited. The values keep them alive, so that no id is used twice.
        self._seen = {id(each): each for each in _preexisting_objects(workflow)}
        # The handler itself is visited even if it is a global function.
        self._seen.pop(id(handler), None)
        # A breadth-first walk over (the name of the variable that leads to an object, that object). The name is for
        # messages. A bound method's object is reached under the name `self`.
        self._queue: deque[tuple[str, Any]] = deque([("self", handler)])
        next_pass = _WATCHES_PER_PASS
        while self._queue:
            variable, item = self._queue.popleft()
            if id(item) not in self._seen:
                self._seen[id(item)] = item
                # An object takes longer to compare than a plain item, so a caller may give it a higher cost.
                self._spend(object_cost + (len(item) if isinstance(item, _CONTAINERS) else 0))
                self._visit(variable, item)
                if len(self._watches) >= next_pass:
                    next_pass += _WATCHES_PER_PASS
                    after_conversion()

    def _spend(self, items: int) -> None:
        """Count ``items`` against ``items_max``."""
        self._room -= items
        if self._room < 0:
            raise TooLarge

    def differs(self) -> bool:
        """Return whether anything may have changed, even by reading it."""
        if not self.is_complete:
            return True
        return any(repr(counter) != text for _, counter, text in self._counters) or not all(
            _is_same(watch.before, watch.read()) for watch in self._in_passes()
        )

    def _in_passes(self) -> Iterator[_Watch]:
        """Yield all watches, with a break for the node after every `_WATCHES_PER_PASS`."""
        for start in range(0, len(self._watches), _WATCHES_PER_PASS):
            if start:
                after_conversion()
            yield from self._watches[start : start + _WATCHES_PER_PASS]

    def revert(self) -> Change | None:
        """Restore the recorded state. Return the first change, or None if none was seen."""
        changed, reverted = [], True
        for watch in self._in_passes():
            now = watch.read()
            if _is_same(watch.before, now):
                continue
            if not _is_only_read(watch, now):
                changed.append(watch.variable)
            if watch.write is None:
                reverted = False
            else:
                watch.write(watch.before)
        for variable, counter, text in self._counters:
            if repr(counter) != text:
                changed.append(variable)
                reverted &= self._replace_counter(counter, text)
        return Change(changed[0], reverted) if changed else None

    def _replace_counter(self, counter: object, text: str) -> bool:
        """Replace an `itertools.count`, which cannot be rewound, by the one that ``text`` describes."""
        try:
            # `text` is the counter's earlier `repr`, such as `count(5, 2)`.
            _, _, arguments = text.removesuffix(")").partition("(")
            fresh = count(*literal_eval(f"[{arguments}]"))
        except ValueError, SyntaxError:
            return False
        # Write the new counter into each watched variable or container that held the old one.
        holders = [
            watch for watch in self._watches if any(each is counter for each in watch.before)
        ]
        for watch in holders:
            watch.before[:] = [fresh if each is counter else each for each in watch.before]
            if watch.write is None:
                return False
            watch.write(watch.before)
        return bool(holders)

    def _follow(self, variable: str, items: Iterable[Any]) -> None:
        """Queue the mutable ``items`` for a visit, as reached through ``variable``."""
        self._queue.extend(
            [(variable, each) for each in items if type(each) not in _IMMUTABLE_TYPES]
        )

    def _watch(
        self,
        variable: str,
        read: Callable[[], list[Any]],
        write: Callable[[list[Any]], object] | None,
        is_added_by_read: Callable[[Any, Any], bool] | None = None,
    ) -> list[Any]:
        """Record the state that ``read`` returns, for `revert` to compare; return that state."""
        before = read()
        self._watches.append(_Watch(variable, read, write, before, is_added_by_read))
        return before

    def _visit(self, variable: str, item: Any) -> None:
        """Watch one object according to its type, and queue the objects that it refers to."""
        if isinstance(item, FunctionType):
            self._visit_function(item)
        elif isinstance(item, MethodType):
            self._follow(variable, (item.__func__, item.__self__))
        elif isinstance(item, BuiltinMethodType | MethodWrapperType):
            self._follow(variable, (item.__self__,))
        elif isinstance(item, CellType):
            self._visit_attribute(variable, item, "cell_contents")
        # A `Cell` is a checkpoint of the workflow: a variable whose value is stored in the history. Its `changes`
        # counts how often it was set.
        elif isinstance(item, Cell):
            self._visit_attribute(variable, item, "value")
            self._visit_attribute(variable, item, "changes")
        elif isinstance(item, type):
            self._visit_class(variable, item)
        elif isinstance(item, ModuleType):
            # An imported module is global state. Any other may belong to the run, and is not read.
            self.is_complete &= sys.modules.get(item.__name__) is item
        elif isinstance(item, Enum):
            self._follow(variable, (type(item),))
        elif not _is_opaque(type(item).__module__):
            self._visit_instance(variable, item)
        elif not isinstance(item, PurePath | Logger):  # Immutable, or a global of the process.
            self.is_complete = False

    def _visit_class(self, variable: str, kind: type) -> None:
        """Watch a class, unless it is immutable or a global of a module.

        Any other class may have been defined by the run, which could keep state in its attributes. Python keeps caches
        in those that start with an underscore, so only the public ones are compared, and the snapshot is incomplete.
        """
        if is_immutable_class(kind) or is_global(kind):
            return
        self.is_complete = False

        def read() -> list[Any]:
            return [value for name, value in vars(kind).items() if not name.startswith("_")]

        # The class was defined inside a function. A change of it is detected, but not reverted.
        if "<locals>" in kind.__qualname__:
            self._follow(variable, self._watch(variable, read, None))

    def _visit_instance(self, variable: str, item: object) -> None:
        """Watch an object's class, native content and attributes."""
        kind: type = type(item)
        if not is_immutable_class(kind):
            self._visit_attribute(variable, item, "__class__")
        base = native_base(kind)
        # A constant base, such as `int`, has no content to watch. `ZoneInfo` is one too, but is recognized by its
        # module, since importing it would slow down every start.
        if base not in _CONSTANT_BASES and base.__module__ != "zoneinfo":
            self.is_complete &= _is_readable(base)
            self._visit_content(variable, item)
        self._visit_fields(variable, item)

    def _visit_function(self, function: FunctionType) -> None:
        """Queue a function's closure and defaults, and exclude its globals."""
        if _is_opaque(module := function.__globals__.get("__name__", "")):
            # A function of an opaque package is not read. Without a closure, it counts as having no state. So does a
            # handler in Raftoral's own language `.rwf` (`raftoral.lang`), which evaluates an expression on a copy of
            # its variables.
            self.is_complete &= not function.__closure__ or module.startswith("raftoral.lang.")
            return
        # Marking the globals as seen keeps the walk out of them.
        self._seen.update({id(each): each for each in [*function.__globals__.values()]})
        self._queue.extend(
            zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        )
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        self._follow("a default argument", defaults)
        self._visit_fields(function.__name__, function)

    def _visit_attribute(self, variable: str, item: object, name: str) -> None:
        def read() -> list[Any]:
            try:
                return [object.__getattribute__(item, name)]
            except AttributeError, ValueError:
                return [_UNSET]

        def write(state: list[Any]) -> None:
            if state[0] is _UNSET:
                object.__delattr__(item, name)
            else:
                object.__setattr__(item, name, state[0])

        self._follow(variable, self._watch(variable, read, write))

    def _visit_fields(self, variable: str, item: object) -> None:
        """Watch an object's slots and its ``__dict__``."""
        kind: type = type(item)
        for name in slot_names(kind):
            self._spend(1)
            self._visit_attribute(variable, item, name)
        # The offset is 0 if the class's instances have no `__dict__`.
        if kind.__dictoffset__:
            with suppress(AttributeError):
                fields = object.__getattribute__(item, "__dict__")
                self._seen[id(fields)] = fields
                self._spend(len(fields))
                # Watch both which dict it is, and what it holds. A `cached_property` adds its key when it is merely
                # read.
                self._visit_attribute(variable, item, "__dict__")
                self._visit_mapping(
                    variable,
                    fields,
                    lambda key, _: isinstance(getattr(kind, key, None), cached_property),
                )

    def _visit_mapping(
        self,
        variable: str,
        item: dict[Any, Any],
        is_added_by_read: Callable[[Any, Any], bool] | None,
    ) -> None:
        def write(state: list[Any]) -> None:
            item.clear()
            # The state is a flat list: a key, its value, the next key, and so on.
            for key, value in zip(state[::2], state[1::2], strict=True):
                item[key] = value

        def read() -> list[Any]:
            return [each for pair in item.items() for each in pair]

        self._follow(variable, self._watch(variable, read, write, is_added_by_read))

    def _visit_content(self, variable: str, item: Any) -> None:
        """Watch what a container, stream, iterator, random generator or buffer holds."""
        if isinstance(item, dict):
            # Reading a missing key of a `defaultdict` adds it. So a new key with the default value counts as only read.
            factory = item.default_factory if isinstance(item, defaultdict) else None
            is_default = None if factory is None else lambda _, value: bool(value == factory())
            self._visit_mapping(variable, item, is_default)
            self._follow(variable, (factory,))
        elif isinstance(item, partial):
            self._follow("an argument", (item.func, *item.args, item.keywords))
        elif isinstance(item, list | deque | set):
            self._follow(
                variable, self._watch(variable, partial(list, item), partial(_refill, item))
            )
        elif isinstance(item, tuple | frozenset):
            self._follow(variable, item)
        elif isinstance(item, bytearray | array):
            self._watch(variable, lambda: [bytes(item)], partial(_refill_bytes, item))
        elif isinstance(item, StringIO | BytesIO):
            if not item.closed:
                self._watch(
                    variable, lambda: [item.getvalue(), item.tell()], partial(_rewrite, item)
                )
        elif isinstance(item, count):
            self._counters.append((variable, item, repr(item)))
        # A generator, like the iterators below, cannot be rewound. So its watch has no `write`.
        elif isinstance(item, GeneratorType):
            self._follow(variable, self._watch(variable, partial(_generator_state, item), None))
        elif any(base.__module__ == "_random" for base in type(item).__mro__):
            with suppress(NotImplementedError):  # `SystemRandom` has no state.
                self._watch(
                    variable, lambda: [item.getstate()], lambda state: item.setstate(state[0])
                )
        elif type(item).__module__ == "itertools" or hasattr(type(item), "__length_hint__"):
            self._follow(variable, self._watch(variable, partial(_iterator_state, item), None))
        elif type(item).__module__ == "builtins":
            self._follow(variable, gc.get_referents(item))  # Such as the views of mappings.
        else:
            # What remains may expose its memory as a buffer, as a NumPy array does.
            with suppress(TypeError, ValueError, BufferError):  # Most objects have no buffer.
                self._watch(
                    variable, lambda: [memoryview(item).tobytes()], partial(_refill_buffer, item)
                )


def _preexisting_objects(workflow: object) -> Iterator[object]:
    """Yield the globals, closure cells and cell contents of the workflow's function and of those that it wraps."""
    # A generator has no attribute for its function, but the garbage collector knows it.
    functions = [each for each in gc.get_referents(workflow) if isinstance(each, FunctionType)]
    code = getattr(workflow, "gi_code", None)
    functions = [each for each in functions if each.__code__ is code]
    for function in functions:  # The list grows during iteration.
        yield from [*function.__globals__.values()]
        for cell in function.__closure__ or ():
            yield cell
            with suppress(ValueError):  # An empty cell.
                yield (content := cell.cell_contents)
                if type(content) is FunctionType and content not in functions:
                    functions.append(content)


def _is_opaque(module: object) -> bool:
    """Return whether the objects that a module defines are left unread; see `_OPAQUE_PACKAGES`."""
    return (
        isinstance(module, str)
        and module.partition(".")[0] in _OPAQUE_PACKAGES
        and module != _VALUES_MODULE
        and not module.startswith(_EFFECTS_PACKAGE)
    )


def _is_readable(base: type) -> bool:
    """Return whether a `Snapshot` can read the whole state of the objects with this native base."""
    # The position of a built-in iterator shows in its length hint.
    has_position = base.__module__ == "builtins" and hasattr(base, "__length_hint__")
    # The native base of `random.Random`, which has `getstate`, is in this module.
    is_random_generator = base.__module__ == "_random"
    return has_position or base in _READABLE_BASES or is_random_generator


def _is_same(before: list[Any], now: list[Any]) -> bool:
    """Compare two states: objects by identity, and immutable built-in values by value."""
    if len(before) != len(now):
        return False
    return all(map(is_, before, now)) or all(map(_is_same_item, before, now))


def _is_same_item(before: Any, now: Any) -> bool:
    if before is now:
        return True
    if type(before) is not type(now):
        return False
    if type(before) in (float, complex):
        return repr(before) == repr(now)  # Zero has a sign.
    if type(before) is tuple:
        return _is_same([*before], [*now])
    return type(before) in _IMMUTABLE_TYPES and bool(before == now)


def _is_only_read(watch: _Watch, now: list[Any]) -> bool:
    """Return whether a mapping only gained what reading adds: a `defaultdict` default or a cached property."""
    size = len(watch.before)
    if watch.is_added_by_read is None or not _is_same(watch.before, now[:size]):
        return False
    added_keys, added_values = now[size::2], now[size + 1 :: 2]
    return all(map(watch.is_added_by_read, added_keys, added_values))


def _iterator_state(iterator: Any) -> list[Any]:
    """Return the objects that a native iterator refers to, and how many items it has left if it knows that."""
    state = gc.get_referents(iterator)
    with suppress(AttributeError, TypeError):
        state.append(iterator.__length_hint__())
    return state


def _generator_state(generator: Any) -> list[Any]:
    """Return a generator's instruction offset and local variables; empty if it has finished."""
    frame = generator.gi_frame
    return [] if frame is None else [frame.f_lasti, *frame.f_locals.values()]


def _refill(container: list[Any] | deque[Any] | set[Any], state: list[Any]) -> None:
    container.clear()
    if isinstance(container, set):
        container.update(state)
    else:
        container.extend(state)


def _refill_bytes(container: Any, state: list[Any]) -> None:
    container[:] = array(container.typecode, state[0]) if isinstance(container, array) else state[0]


def _refill_buffer(container: Any, state: list[Any]) -> None:
    memoryview(container).cast("B")[:] = state[0]


def _rewrite(stream: Any, state: list[Any]) -> None:
    content, position = state
    stream.seek(0)
    stream.truncate()
    stream.write(content)
    stream.seek(position)

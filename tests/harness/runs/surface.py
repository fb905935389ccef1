"""The public surface, found by reflection, and which parts of it a story has used successfully.

Its parts are named ``Class.method``, ``Class.method(parameter)`` for a parameter that may be omitted,
``Class.method(parameter=value)`` for each value of a `Literal`, and ``event Kind``.
"""

from __future__ import annotations

import functools
import inspect
from contextlib import ExitStack, aclosing, contextmanager
from typing import Literal, get_args, get_origin
from unittest.mock import patch

import raftoral
from raftoral.interface import facade, views
from raftoral.replay import history


def effects():
    """Return the public classes of effects."""
    names = [name for name in dir(raftoral) if name[0].isupper()]
    classes = [each for name in names if inspect.isclass(each := getattr(raftoral, name))]
    return [each for each in classes if raftoral.Effect in each.__mro__[1:]]


def _methods():
    """Yield the class, name and function of each constructor of an effect and each public method."""
    for owner in (*effects(), *facade.Calls.__bases__):
        for name, function in inspect.getmembers(owner, inspect.isroutine):
            is_constructor = name == "__init__" and issubclass(owner, raftoral.Effect)
            if is_constructor or not name.startswith("_"):
                yield owner, name, function


class _Method:
    """The parts of the surface that belong to one method."""

    def __init__(self, owner, name, function):
        self.name = owner.__name__ + ("" if name == "__init__" else f".{name}")
        self._signature = inspect.signature(function)
        self._optional = {
            each.name: each
            for each in self._signature.parameters.values()
            if each.default is not each.empty
            or each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        }
        self._literals = {
            each.name: values
            for each in self._signature.parameters.values()
            if (values := _literal_values(each.annotation))
        }

    def parts(self):
        yield self.name
        yield from (f"{self.name}({name})" for name in self._optional)
        for name, values in self._literals.items():
            yield from (f"{self.name}({name}={value})" for value in values)

    def used_by(self, args, kwargs):
        """Return the parts that a call uses. To pass a parameter's default is not to use it."""
        used = {self.name}
        if self._optional or self._literals:
            for name, value in self._signature.bind(*args, **kwargs).arguments.items():
                if name in self._optional and value != self._optional[name].default:
                    used.add(f"{self.name}({name})")
                if name in self._literals and value is not None:
                    used.add(f"{self.name}({name}={value})")
        return used


def _literal_values(annotation):
    """Return the values of the `Literal` in an annotation, which is a string."""
    for word in str(annotation).split(" | "):
        kind = eval(word) if word.startswith("Literal[") else getattr(views, word, None)
        if get_origin(kind) is Literal:
            return get_args(kind)
    return ()


def surface():
    """Return the names of all parts."""
    parts = {part for method in _methods() for part in _Method(*method).parts()}
    return parts | {f"event {kind.__name__}" for kind in get_args(history.Event)}


class Usage:
    """Records the parts that succeed: a call that returns, a stream that yields, an effect that has a result."""

    def __init__(self):
        self._used = set()
        self._built = {}
        """For the id of each effect, the effect (so that the id stays its own) and the parts that built it."""

    def take(self, record):
        """Return what the story of a record has used, and start afresh."""
        used, self._used, self._built = self._used, set(), {}
        histories = [each for generations in record.histories.values() for each in generations]
        return used | {
            f"event {type(event).__name__}" for each in histories for event in each.events
        }

    @contextmanager
    def recording(self):
        """Record the stories that are played in this block."""
        wrapped = [
            (owner, name, self._wrap(owner, name, function))
            for owner, name, function in _methods()
            if not isinstance(inspect.getattr_static(owner, name), staticmethod)
        ]
        executors = [each for each in (raftoral.Effect, *effects()) if "__iter__" in vars(each)]
        wrapped += [(owner, "__iter__", self._executing(owner.__iter__)) for owner in executors]
        with ExitStack() as stack:
            for owner, name, wrapper in wrapped:
                stack.enter_context(patch.object(owner, name, wrapper))
            yield self

    def _wrap(self, owner, name, function):
        method = _Method(owner, name, function)

        def building(*args, **kwargs):
            result = function(*args, **kwargs)
            effect = args[0] if result is None else result
            self._built[id(effect)] = effect, self._parts_of(args[0]) | method.used_by(args, kwargs)
            return result

        async def calling(*args, **kwargs):
            result = await function(*args, **kwargs)
            self._used |= method.used_by(args, kwargs)
            return result

        async def streaming(*args, **kwargs):
            async with aclosing(function(*args, **kwargs)) as items:
                async for item in items:
                    self._used |= method.used_by(args, kwargs)
                    yield item

        if issubclass(owner, raftoral.Effect):
            return functools.wraps(function)(building)
        is_call = inspect.iscoroutinefunction(function)
        return functools.wraps(function)(calling if is_call else streaming)

    def _parts_of(self, effect):
        return self._built.get(id(effect), (None, set()))[1]

    def _executing(self, iterate):
        def execute(effect):
            # It never has a result. Naming the class would make every clean-up look as if it continued as new.
            if type(effect).__name__ == "ContinueAsNew":
                self._used |= self._parts_of(effect)
            result = yield from iterate(effect)
            self._used |= self._parts_of(effect)
            return result

        return execute

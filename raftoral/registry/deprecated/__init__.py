"""Keeps passing plain data to an activity that is annotated with a class, but was written to read plain data.

Up to release 0.4, a call by name ignored the annotations. No object can serve both kinds of code: ``plan == "Pro"``
and ``plan is Plan.Pro`` exclude each other. So unless the activity states its ``arguments``, the function's source
decides, before it is called. Programs depend on each verdict of that analysis: do not change it
(docs/design/values.md).
"""

from __future__ import annotations

import re
import warnings
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.caches import by_callable
from raftoral.convert import hints_of, signature_of, type_text
from raftoral.convert.arguments import convert_arguments, converted_parameters, read_argument
from raftoral.convert.classes import cached_by_callable
from raftoral.convert.exact import RELEASE_0_4_VALUES
from raftoral.errors import InvalidInput
from raftoral.registry.deprecated.shapes import shape_of
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftoral.convert.arguments import Arguments
    from raftoral.registry.deprecated.shapes import Shape
    from raftoral.registry.deprecated.uses import Place, Uses
    from raftoral.replay.effects.activities import ArgumentForm, Invocation

log = OwnLogger("raftoral.registry")

STATE_THE_FORM: Final = (
    'state `arguments="converted"` or `arguments="plain"` on the activity or its Registry'
)

_WRONG_TYPE: Final = re.compile(
    r"not subscriptable|item assignment|not iterable|must be a mapping|not JSON serializable|concatenate"
    r"|is not supported|can(?:not|'t) adapt|has no attribute '(?:get|items|keys|values|lower|upper)'"
)


class PlainUse(NamedTuple):
    """Why a parameter gets plain data, and what to change."""

    place: Place
    message: str
    advice: str


_per_object: Final = partial(cached_by_callable, per_object=True)
"""The analysis of a method follows the attributes of its object."""


@_per_object
def _analyse(function: Callable[..., Any]) -> Mapping[str, tuple[Any, Shape, Uses]]:
    """Return the type, shape and uses of each parameter that is annotated with a class."""
    from raftoral.registry.deprecated.uses import uses_of

    found = {}
    for position, (name, parameter) in enumerate(signature_of(function).parameters.items()):
        kind = hints_of(function).get(name)
        if parameter.kind is parameter.VAR_POSITIONAL:
            kind = list[kind]  # type: ignore[valid-type]
        elif parameter.kind is parameter.VAR_KEYWORD:
            kind = dict[str, kind]  # type: ignore[valid-type]
        if (shape := shape_of(kind)) is None:
            continue
        is_positional = parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
        found[name] = kind, shape, uses_of(function, position if is_positional else -1, name, shape)
    return found


@_per_object
def plain_parameters(function: Callable[..., Any]) -> Mapping[str, PlainUse]:
    """Return the parameters that get plain data despite their annotations."""
    found = {}
    for name, (kind, shape, uses) in _analyse(function).items():
        subject = f"`{name}` of {_name_of(function)} is annotated as `{type_text(kind)}`, but"
        annotate = f"annotate it as `{shape.plain.__name__}`"
        if uses.plain is not None:
            found[name] = PlainUse(
                uses.plain,
                f"{subject} is read as plain data. It still gets that, which is deprecated",
                f'{annotate}, or state `arguments="plain"` on the activity',
            )
        elif uses.passed_on is not None and not uses.needs_class:
            found[name] = PlainUse(
                uses.passed_on,
                f"{subject} is only passed to code that may expect plain data. It still gets that, which is deprecated",
                f"{annotate}, or {STATE_THE_FORM}",
            )
    return found


def plain_data_warning(function: Callable[..., Any], name: str) -> PlainUse | None:
    """Return why a parameter gets plain data despite its annotation, or None if it does not."""
    return plain_parameters(function).get(name) if _has_classes(function) else None


def needs_class(function: Callable[..., Any], name: str) -> bool:
    """Return whether a function uses a parameter as its class, so that it did not work with plain data."""
    found = _analyse(function).get(name) if _has_classes(function) else None
    return found is not None and found[2].needs_class


def arguments_by_name(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    call: Invocation,
    form: ArgumentForm | None,
) -> Arguments:
    """Return the arguments for a call by name, in the ``form`` that the activity states.

    Without one they are converted, except for the `plain_parameters` and for values that are not of their type.
    """
    if form == "plain" or not _has_classes(function):
        return tuple(args), dict(kwargs)
    if form == "converted":
        return convert_arguments(
            function,
            args,
            kwargs,
            read=lambda _, stored, name: read_argument(function, stored, name),
        )

    def read(value: Any, stored: Any, name: str) -> Any:
        try:
            converted = read_argument(function, stored, name)
        except InvalidInput:
            if needs_class(function, name) or _breaks_only_limits(function, stored, name):
                raise
            _log_once(function, call.activity, name, "got plain data that cannot be converted to")
            return value
        is_from_python = call.errors is None
        if is_from_python and (name in _analyse(function) or converted != value):
            _log_once(function, call.activity, name, "is converted to")
        return converted

    return convert_arguments(function, args, kwargs, read=read, unconverted=_warn_once(function))


def _breaks_only_limits(function: Callable[..., Any], stored: Any, name: str) -> bool:
    """Return whether a refused value is valid apart from what `Annotated` declares, which is always enforced."""
    try:
        RELEASE_0_4_VALUES.read_unchecked(stored, hints_of(function).get(name, Any))
    except InvalidInput:
        return False
    return True


_logged: Final[set[tuple[object, ...]]] = set()


def _is_repeated(function: Callable[..., Any], *warning: object) -> bool:
    """Return whether a warning was logged before, for a callable that no cache holds since it has ``__slots__``."""
    if type(function).__weakrefoffset__:
        return False
    is_repeated = warning in _logged
    _logged.add(warning)
    return is_repeated


@partial(by_callable, per_object=True)
def _log_once(function: Callable[..., Any], activity: str, name: str, what: str) -> None:
    if _is_repeated(function, activity, name, what):
        return
    log.warning(
        "activity %s is called by name, and its parameter `%s` %s `%s`. Release 0.4 always passed plain data; %s",
        activity,
        name,
        what,
        type_text(hints_of(function).get(name, Any)),
        STATE_THE_FORM,
    )


@_per_object
def _warn_once(function: Callable[..., Any]) -> frozenset[str]:
    """Warn of the `plain_parameters`, and return their names. It also logs, since Python hides such warnings."""
    for place, cause, advice in plain_parameters(function).values():
        message = f"{cause}; {advice}"
        if _is_repeated(function, *place, message):
            continue
        log.warning("%s:%d: %s", *place, message)
        try:
            warnings.warn_explicit(message, DeprecationWarning, *place)
        except DeprecationWarning:
            continue  # A filter has made it an error, which is no reason to fail a step.
    return frozenset(plain_parameters(function))


def add_advice(error: BaseException, function: Callable[..., Any] | None) -> None:
    """If an activity that was called by name failed on a converted argument, add the remedy to the error's message."""
    # The exception may be frozen, or its `args` may raise. Advice must not change an outcome.
    with suppress(Exception):
        _add_remedy(error, function)


def _add_remedy(error: BaseException, function: Callable[..., Any] | None) -> None:
    text = error.args[0] if len(error.args) == 1 else None
    if not (isinstance(text, str) and _WRONG_TYPE.search(text) and function and _has_classes(function)):  # fmt: skip
        return
    for name in sorted(converted_parameters(function) - {*plain_parameters(function)}):
        shape = shape_of(hints_of(function).get(name))
        classes = [each.__name__ for leaf in (shape.leaves() if shape else ()) for each in leaf.classes]  # fmt: skip
        if shape and {*classes} & {*re.findall(r"\w+", text)}:
            error.args = (
                f"{text}. `{name}` is converted to its annotation; to get plain data as in release 0.4, annotate "
                f"it as `{shape.plain.__name__}` in {_name_of(function)}, or "
                'state `arguments="plain"` on the activity',
            )
            return


def _has_classes(function: Callable[..., Any]) -> bool:
    try:
        hash(function)
    except TypeError:  # Such a callable object has always received plain data.
        return False
    return bool(converted_parameters(function))


def _name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", type(function).__qualname__)

"""Determines from its bytecode for which message a suspended branch will wait last, and whether it can end at all.

A *branch* is one of the concurrent generators of a workflow. In a race, the first branch to end wins. One branch sends
a reminder, and then waits for the signal ``withdraw``. A second waits for ``approve``. The customer withdraws while the
reminder is being sent, and the approval arrives a little later. The first branch is not waiting yet, so the approval
would win. To delay it, the node must know that ``withdraw`` will end the first branch, and only the code shows that
(`raftoral.replay.rivalry`). A third branch receives notes in a ``while True``. It cannot end, so no note is delayed.

A *last* wait is one after which the generator can end without another effect that takes time. The result describes
each by its *inlet*: the kind and the name of its message. `expressions` rebuilds what the code yields, and `evaluation`
finds the values that this may have. Nothing is called. So of ``f"withdraw-{claim.id}"`` only the pattern ``withdraw-*``
is known, and an effect that cannot be followed counts as a *doubtful* wait for any message.

Each function here takes a suspended generator, and goes through its chain of ``yield from``, with a `Scope` for each
frame. A frame ``is_ours`` if it runs Raftoral's own code. An inlet ``is_failing`` if the branch can raise after that
wait. For a workflow in the `.rwf` language, the bytecode is only the interpreter's, so that supplies the answers itself
(`declare`).

No replay depends on the result. It only makes the run's node delay a message (`raftoral.owner.barrier`).
"""

from __future__ import annotations

from dataclasses import replace
from types import GeneratorType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftoral.replay.bytecode.evaluation import Evaluator, Scope, failing
from raftoral.replay.bytecode.reach import can_reach_raise, reachable_waits
from raftoral.replay.inlets import ANY_TEXT, Inlet

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class Declared(NamedTuple):
    """The results of `last_inlets`, `may_end` and `is_last` for a generator that interprets `.rwf` code.

    Its bytecode is that of the interpreter, and says nothing about the workflow.
    """

    last: Callable[[], Iterable[Inlet]]
    may_end: bool
    is_last: Callable[[], bool]


_DECLARED: Final[WeakKeyDictionary[Any, Declared]] = WeakKeyDictionary()
_MAY_END_BY_ERROR: Final[WeakKeyDictionary[Any, bool]] = WeakKeyDictionary()


def declare[G](generator: G, declared: Declared) -> G:
    """State what the bytecode of a generator does not show, and return the generator."""
    _DECLARED[generator] = declared
    return generator


def _scopes(generator: object) -> list[Scope] | Declared:
    """Return the frames of a suspended generator and of those that it delegates to, innermost first.

    A `Scope` is one frame: ``start`` is the instruction at which it is suspended, and ``function`` has its control
    flow, with the instructions that are a ``return`` (``returns``) or a ``raise`` (``raises``). If a generator in the
    chain was passed to `declare`, this returns its `Declared` instead.
    """
    chain = []
    while type(generator) is GeneratorType and generator.gi_frame is not None:
        if (declared := _DECLARED.get(generator)) is not None:
            return declared
        chain.append(Scope.of(generator.gi_frame))
        generator = generator.gi_yieldfrom
    return chain[::-1]


def may_end(generator: object) -> bool:
    """Return whether a generator can ever return, or reach a ``raise``."""
    if isinstance(scopes := _scopes(generator), Declared):
        return scopes.may_end
    for scope in scopes:
        # The instructions that can still run in this frame, leaving out exception handlers.
        ahead = scope.function.reachable(scope.start, with_handlers=False)
        if not ahead.isdisjoint(scope.function.raises):
            return True  # The error may end the callers too.
        if ahead.isdisjoint(scope.function.returns):
            return False  # This frame loops forever, so its callers never continue.
    return True


def may_end_by_error(generator: object) -> bool:
    """Return whether a generator can end in an exception handler, or by a ``raise`` in a function that it calls.

    A listener's ``while True`` has no exit, but calls ``check(note)``, which refuses a bad note. The search is costly
    and covers the whole loop, so it is made once for each generator.
    """
    if type(generator) is not GeneratorType or isinstance(scopes := _scopes(generator), Declared):
        return False
    if generator not in _MAY_END_BY_ERROR:
        _MAY_END_BY_ERROR[generator] = _may_return_after_error(scopes) or can_reach_raise(scopes)
    return _MAY_END_BY_ERROR[generator]


def _may_return_after_error(scopes: list[Scope]) -> bool:
    """Return whether some frame can return from a handler, and all its callers can then return too."""
    evaluator = Evaluator()
    # Start with the outermost frame, so that the callers of each frame are known to be able to return.
    for scope in reversed(scopes):
        function = scope.function
        if not scope.is_ours and evaluator.may_return_after_error(scope):
            return True
        # This frame loops forever, whatever the helpers inside it return.
        if function.reachable(scope.start, with_handlers=False).isdisjoint(function.returns):
            return False
    return False


def is_last(generator: object) -> bool:
    """Return whether a generator surely ends without another effect that takes time."""
    if isinstance(scopes := _scopes(generator), Declared):
        return scopes.is_last()
    # Each branch of a race is wrapped in a `Saga`, which undoes its steps if it fails. That frame yields steps of its
    # own only after a failure, so leave it out.
    own = (
        each for each in scopes if not (each.is_ours and each.code.co_qualname == "Saga.__iter__")
    )
    return not any(map(Evaluator().may_block, own))


def surely_returns(generator: object) -> bool:
    """Like `is_last`, but the generator also has no ``raise`` ahead, and no exception handler that yields."""
    scopes = _scopes(generator)
    for scope in () if isinstance(scopes, Declared) else scopes:
        function = scope.function
        usual = function.reachable(scope.start, with_handlers=False)
        in_handlers = function.reachable(scope.start, with_handlers=True) - usual
        if not scope.is_ours and (usual & function.raises or in_handlers & function.yields.keys()):
            return False
    return is_last(generator)


def last_inlets(generator: object, inner: Iterable[Inlet] = ()) -> set[Inlet]:
    """Return the inlets of a generator's last waits. ``inner`` are those of the effect at which it is suspended."""
    if isinstance(scopes := _scopes(generator), Declared):
        return {*scopes.last()}
    # Go from the innermost frame outwards. Suppose that a helper waits for `withdraw` and returns. That wait is last
    # only if its caller can then end without another effect that takes time. These two sets have the waits that are
    # last so far, on their way to a `return` and to a `raise`.
    evaluator, before_return = Evaluator(), {*inner}
    before_raise = {each for each in before_return if each.is_failing}
    # An evaluator examines only a limited number of expressions. The search for helpers that can raise looks at every
    # yield, so it gets an evaluator of its own.
    thorough = Evaluator(finds_failures=True)
    for scope in scopes:
        before_raise |= thorough.failures(scope)
        # `ending` gives the `inlets` of the last waits before those instructions. Its `may_pass` says that some path
        # gets there without any effect that takes time.
        returning = evaluator.ending(scope, scope.function.returns)
        raising = evaluator.ending(scope, scope.function.raises)
        # An error may end the callers too, whatever they would have done next.
        before_raise |= raising.inlets | (before_return if raising.may_pass else set())
        # If this frame must wait again before it returns, the waits of the frames inside it are not last.
        before_return = returning.inlets | (before_return if returning.may_pass else set())
    # `failing` sets `is_failing` on each.
    return before_return | failing(before_raise)


def ends_at_once(generator: object, *, is_failing: bool) -> tuple[bool, bool]:
    """Return whether a generator can end, and whether it can raise, as soon as the effect that suspends it has ended.

    ``is_failing`` says that this effect may raise.
    """
    if isinstance(scopes := _scopes(generator), Declared):
        # A `Declared` lists the last waits, but does not say whether the current effect is one of them.
        may_end_now = any(scopes.last())
        return may_end_now, may_end_now
    # Pass a made-up inlet for the current effect. If it comes back among the last ones, the generator can end directly
    # after that effect.
    current = Inlet("current", "", is_failing=is_failing)
    found = [each for each in last_inlets(generator, {current}) if each.kind == current.kind]
    return bool(found), any(each.is_failing for each in found)


def needs_message(generator: object) -> bool:
    """Return whether a generator that is suspended at a step surely cannot return without waiting for a message."""
    if isinstance(scopes := _scopes(generator), Declared):
        return False
    evaluator = Evaluator()
    # The outermost frame runs last. Our own, such as a saga's, only pass the result on.
    for scope in (each for each in reversed(scopes) if not each.is_ours):
        ending = evaluator.ending(scope, scope.function.returns)
        # Its last effect may be a step, which needs no message, or an effect that could not be followed.
        if ending.may_end_in_step or any(each.is_doubtful for each in ending.inlets):
            return False
        # Every path to its `return` ends with a wait for a message. Otherwise the frames inside it decide.
        if not ending.may_pass:
            return True
    return False


def awaited_names(generator: object) -> frozenset[Inlet]:
    """Return the inlets of all waits in a generator's functions and in those they call, and not only the last ones.

    A wait is left out if nothing is known of its name, so that its pattern is just ``*`` (`ANY_TEXT`).
    """
    if isinstance(scopes := _scopes(generator), Declared):
        return frozenset()
    evaluator = Evaluator(finds_all=True)
    # Search each function from its first instruction. With `finds_all`, every yield counts, so no exits are needed.
    whole = (evaluator.ending(replace(scope, start=0), exits=()) for scope in scopes)
    return frozenset(each for ending in whole for each in ending.inlets if each.name != ANY_TEXT)


def waits_within_reach(generators: Iterable[object]) -> set[Inlet]:
    """Return the inlets of all waits that some generators could yield through an effect that cannot be followed."""
    chains = (each for each in map(_scopes, generators) if not isinstance(each, Declared))
    scopes = [scope for chain in chains for scope in reversed(chain)]
    return reachable_waits(scopes)

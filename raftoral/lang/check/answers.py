"""Checks that a `.rwf` workflow responds exactly once to each update that it answers in a later statement.

An *update* is a message to a run whose sender waits for a response. Here the update `ask` is answered after a step:

    await ask as item
    compute left = stock.count(item.sku)
    if left > 0 { answer item with left }

If nothing is left, the sender of `ask` gets no response (RWF0340). The check counts the answers along every path
through the rest of the block, and also reports a path with two (RWF0341). A path that ends in an error needs none.

The IR is the compiled program, as nested lists, and a *slot* is a variable's index. In the IR, what a wait waits for is
its *source*. That of an update starts as ``["update", name, slot, None]``. If an `answer` statement names the variable,
the source becomes ``["accept", name, slot, handle]``, where the slot ``handle`` holds the open update.

``checker`` is the state of the pass over one body. Its main members here:

    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    failure(node)                returns the IR of an error or a string to fail with
    scope                        holds the variables
    updates                      maps the name of each declared update to the type of its response
    taken                        maps the slot of each update that is answered later to its `Taken`
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from raftoral.lang import ast
from raftoral.lang.diagnostics import Label
from raftoral.lang.source import Span
from raftoral.lang.types import NOTHING, UNKNOWN, show

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node

ACCEPTS_MAX: Final = 100
"""The most waits of a workflow that respond later. Each costs a pass over its block."""

_Paths: TypeAlias = "dict[tuple[str, int], Span | None]"
"""The ways out of some code, each with its number of answers: 0, 1, or 2 for more.

A way is "end" (the code runs to its end), "error", or the keyword of a jump. The value is the location to report: the
last answer, or without one, the jump. For ``if c { break } answer x with 1``, the keys include ``("break", 0)`` and
``("end", 1)``.
"""

# The paths of code that does nothing, and of code that fails, both without an answer.
_EMPTY: Final[_Paths] = {("end", 0): None}
_ERROR: Final[_Paths] = {("error", 0): None}


class Taken(NamedTuple):
    """A wait that has received (*taken*) an update, and leaves the response to a later `answer` statement.

    ``source`` is the list in the IR, which `answer` changes in place. ``block`` is where the update's variable is in
    scope.
    """

    wait: ast.Await | ast.OnArm
    source: Node
    block: ast.Block


def answer(checker: Body, node: ast.AnswerStmt) -> Node | None:
    """Return the IR of an `answer` statement."""
    name = node.update
    variable = checker.scope.find(name.text)
    taken = None if variable is None else checker.taken.get(variable.slot)
    if variable is None or taken is None:
        # The name is no open update. Still check the value, to report the errors inside it.
        checker.expr(node.value)
        if variable is None and name.text not in checker.updates:
            checker.scope.report_unknown(name.text, name.span)
        # A variable of the type `UNKNOWN` already has an error, and gets no second one.
        elif variable is None or variable.type != UNKNOWN:
            label = "expected the name after `as` in a wait that has no `answer` clause"
            checker.error("RWF0341", f"`{name.text}` is not an open update", name.span, label)
        return None
    # `branch` is the number of the concurrent branch that the variable, or the current statement, is in.
    if variable.branch != checker.scope.branch:
        checker.diagnostics.error(
            "RWF0320",
            f"cannot answer `{name.text}`, which was taken outside this branch",
            name.span,
            labels=(Label(variable.name.span, "taken here"),),
            help=("let the branch `give` its result, and answer with that afterwards",),
        )
        # This keeps `check_answered` from also reporting the update as unanswered.
        checker.misanswered.add(variable.slot)
    source = taken.source
    # The first `answer` turns the source into an "accept". The list is already part of the IR, so change it in place.
    operation, update, slot, handle = source
    if operation == "update":
        handle = checker.scope.allocate_slot(NOTHING)
        source[:] = "accept", update, slot, handle
    # `answer x fails ...` responds with an error, and `answer x with ...` with a value.
    if node.fails:
        value = checker.failure(node.value)
    else:
        value = checker.value(node.value, checker.updates[update], f"the answer to `{update}`")
    return ["answer", handle, node.fails, value]


def check_answered(checker: Body) -> None:
    """Report each update of a workflow that may get no response, or two."""
    accepts = 0
    for slot, (wait, source, block) in checker.taken.items():
        operation, update, *_ = source
        result = checker.updates[update]
        # The update must return a value, but no `answer` statement names it.
        if operation == "update" and result != NOTHING:
            message = f"update `{update}` needs an `answer` of type {show(result)}"
            later = (
                f"`answer {wait.name.text} with ...`"
                if wait.name
                else "`as x` and `answer x with ...`"
            )
            help_ = (f"to respond after further steps, write {later}",)
            checker.diagnostics.error("RWF0204", message, wait.span, "add `answer ...`", help=help_)
        elif operation == "accept" and wait.name and slot not in checker.misanswered:
            accepts += 1
            if accepts > ACCEPTS_MAX:
                message = f"a workflow can have at most {ACCEPTS_MAX} waits that respond later"
                checker.error("RWF0404", message, wait.name.span)
                return
            _check_paths(checker, wait.name, block)


def _check_paths(checker: Body, name: ast.Ident, block: ast.Block) -> None:
    """Report the paths from the wait that binds ``name`` to the end of ``block`` that have no answer, or two."""
    rest = (each for each in block.statements if each.span.start > name.span.start)
    taken_here = (Label(name.span, "taken here"),)
    for (way, count), span in _Counter(name.text).sequence(rest).items():
        # A path without an answer or a jump is reported at the block's closing brace.
        where = span or Span(block.span.end - 1, block.span.end)
        if count == 0 and way != "error":
            checker.diagnostics.error(
                "RWF0340",
                f"not every path answers `{name.text}`",
                where,
                "its sender may still be waiting here",
                labels=taken_here,
                help=(f"add `answer {name.text} with ...` or `answer {name.text} fails ...`",),
            )
        elif count > 1:
            checker.diagnostics.error(
                "RWF0341",
                f"`{name.text}` may already have its answer",
                where,
                "answered again here",
                labels=taken_here,
                help=(
                    "in a loop, `break` after an answer; in a `try`, make it the last statement",
                ),
            )


def _then(first: _Paths, second: _Paths, after: str = "end") -> _Paths:
    """Return the paths of ``first``, with those that leave by ``after`` continued by ``second``."""
    paths = {(way, count): span for (way, count), span in first.items() if way != after}
    for (way, count), span in first.items():
        for (next_way, more), next_span in second.items() if way == after else ():
            # Choose the location to report:
            #   - `first` has two answers: keep its location, since the second answer is the first wrong one.
            #   - `second` has an answer (`more`): take that, the latest one.
            #   - Neither has one: take the location of `second`, which is its jump, if it has one.
            #   - Only `first` has one: keep that answer's location.
            span_to_report = next_span if count < 2 and (more or not count) else span
            paths.setdefault((next_way, min(2, count + more)), span_to_report)
    return paths


def _only(paths: _Paths, *ways: str) -> _Paths:
    return {(way, count): span for (way, count), span in paths.items() if way in ways}


class _Counter:
    """Counts the answers to one update along all paths. Concurrent branches cannot answer it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def sequence(self, statements: Iterable[ast.Stmt]) -> _Paths:
        paths = _EMPTY
        for statement in statements:
            paths = _then(paths, self._statement(statement))
        return paths

    def _one_of(self, *blocks: ast.Block | None) -> _Paths:
        """Return the paths of a statement that runs one of ``blocks``, or fails before that. None is an empty block."""
        paths = dict(_ERROR)
        for block in blocks:
            paths |= self.sequence(block.statements if block else ())
        return paths

    def _statement(self, node: ast.Stmt) -> _Paths:
        # For a jump, this is its keyword, and so its way out: `ast.Break` gives "break".
        word = type(node).__name__.lower()
        match node:
            # Evaluating the response may fail, which leaves the update without an answer.
            case ast.AnswerStmt(span, update) if update.text == self._name:
                return _ERROR | {("end", 1): span}
            case ast.Break(span) | ast.Continue(span):
                return {(word, 0): span}
            case ast.Return(span, value) | ast.Give(span, value):
                # Evaluating anything but a name or a literal may fail.
                is_plain = isinstance(value, ast.Name | ast.Literal)
                return {(word, 0): span} if is_plain else _ERROR | {(word, 0): span}
            case ast.Restart(span):
                return _ERROR | {(word, 0): span}
            case ast.Fail():
                return _ERROR
            case ast.If(_, arms, otherwise):
                return self._one_of(*(arm.block for arm in arms), otherwise)
            case ast.Match(_, _, cases):
                return self._one_of(*(case.block for case in cases))
            # A wait either continues, or runs its `otherwise` block.
            case ast.Await() | ast.AwaitRun():
                return self._one_of(None, node.otherwise)
            case ast.Saga(_, block):
                return self._one_of(block)
            case ast.Race(_, name, ways):
                paths = self._one_of(
                    *(None if type(arm) is ast.Branch else arm.block for arm in ways)
                )
                # In a named race, `give` only supplies the race's value, and the code continues after the race.
                return paths if name is None else _then(paths, _EMPTY, after="give")
            # A `for` without a `fan`, its `parallel` clause, is sequential. The branches of any other cannot answer.
            case ast.While() | ast.For(fan=None):
                return self._loop(node)
            case ast.Try():
                return self._try(node)
            case _:
                # Any other statement either fails, or continues without an answer.
                return _ERROR | _EMPTY

    def _loop(self, node: ast.While | ast.For) -> _Paths:
        # The paths of one iteration. A `continue` ends it as the end of the block does.
        once = _then(self._one_of(node.block), _EMPTY, after="continue")
        # Zero, one and two iterations are enough, because the count stops at 2.
        paths = _EMPTY | once | _then(once, once)
        match node:
            # `while true` never ends normally. Without a jump, it fails once it has reached its limit of iterations,
            # `max`.
            case ast.While(_, ast.Literal(_, True)):
                paths = _then(paths, _ERROR)
            case _:
                pass
        # After a `break`, the code continues behind the loop.
        return _then(paths, _EMPTY, after="break")

    def _try(self, node: ast.Try) -> _Paths:
        handlers = self._one_of(*(catch.block for catch in node.catches))
        paths = _then(self._one_of(node.block), handlers, after="error")
        if node.final is None:
            return paths
        # `restart` skips the `finally` block. Each other path runs that block, and then leaves as it was about to.
        final, after_final = self._one_of(node.final), _only(paths, "restart")
        for (way, count), span in paths.items():
            if way != "restart":
                # Start with this path's answers, continue through the `finally` block, and then leave by `way`.
                after_final |= _then(_then({("end", count): span}, final), {(way, 0): span})
        return after_final

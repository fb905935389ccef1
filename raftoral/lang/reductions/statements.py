"""Reductions of statements."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lark import Token

from raftoral.lang import ast
from raftoral.lang.node import changed, node
from raftoral.lang.reductions import literals
from raftoral.lang.reductions.expressions import Expressions
from raftoral.lang.reductions.tokens import at, ident, last, maybe, report, span

if TYPE_CHECKING:
    from raftoral.lang.ast import Ident
    from raftoral.lang.source import Span


@node
class _Part:
    """A retry option with its value. For `retry` itself, the value is the attempt count and the options after it."""

    span: Span
    word: str
    value: Any


class Statements(Expressions):
    """One method per grammar rule. ``c`` is the list of the rule's children."""

    def block(self, c: list[Any]) -> ast.Block:
        return ast.Block(span(c[0], c[-1]), tuple(c[1:-1]))

    # bindings and jumps
    def let_stmt(self, c: list[Any]) -> ast.Let:
        return ast.Let(span(c[0], c[5]), ident(c[1]), c[3], c[5], c[0].value == "var")

    def assign_stmt(self, c: list[Any]) -> ast.Assign:
        return ast.Assign(span(c[0], c[1]), ident(c[0]), c[1])

    def require_stmt(self, c: list[Any]) -> ast.Require:
        return ast.Require(span(c[0], c[3]), c[1], c[3])

    def return_stmt(self, c: list[Any]) -> ast.Return:
        return ast.Return(span(c[0], c[1]), c[1])

    def fail_stmt(self, c: list[Any]) -> ast.Fail:
        return ast.Fail(span(c[0], c[1]), c[1])

    def give_stmt(self, c: list[Any]) -> ast.Give:
        return ast.Give(span(c[0], c[1]), c[1])

    def break_stmt(self, c: list[Any]) -> ast.Break:
        return ast.Break(at(c[0]))

    def continue_stmt(self, c: list[Any]) -> ast.Continue:
        return ast.Continue(at(c[0]))

    # effects
    def checkpoint_stmt(self, c: list[Any]) -> ast.CheckpointStmt:
        return ast.CheckpointStmt(span(c[0], c[5]), ident(c[1]), c[3], c[5])

    def compute_stmt(self, c: list[Any]) -> ast.ComputeStmt:
        name, kind = c[1] or (None, None)
        return ast.ComputeStmt(
            span(c[0], last(c)), name, kind, c[2], c[4], _clauses(c[6:-1]), compensate=c[-1]
        )

    def binding(self, c: list[Any]) -> tuple[Ident, ast.TypeRef | None]:
        return ident(c[0]), c[1]

    def compensate(self, c: list[Any]) -> ast.Compensate:
        return ast.Compensate(span(c[0], c[-1]), c[1], c[3], _clauses(c[5:]))

    def child_stmt(self, c: list[Any]) -> ast.ChildStmt:
        name, kind = c[1] or (None, None)
        version = None if c[4] is None else literals.integer_value(c[4])
        detached = c[0].value == "start"
        return ast.ChildStmt(
            span(c[0], last(c)), detached, name, kind, c[2], version, c[6], maybe(c[9]), c[11]
        )

    def callback_stmt(self, c: list[Any]) -> ast.CallbackStmt:
        return ast.CallbackStmt(span(c[0], c[-1]), ident(c[1]), c[3], _clauses(c[4:]))

    def sleep_stmt(self, c: list[Any]) -> ast.Sleep:
        return ast.Sleep(span(c[0], c[2]), c[2], c[1] is not None)

    def await_stmt(self, c: list[Any]) -> ast.Await:
        get = _options(c[2:-2]).get
        if c[-1] is not None and get("timeout") is None:
            report(
                "RWF0220",
                "this `else` needs a `timeout`",
                at(c[-2]),
                "it runs when the timeout expires",
            )
        return ast.Await(
            span(c[0], last(c)),
            ident(c[1]),
            maybe(get("as")),
            get("answer"),
            get("timeout"),
            c[-1],
            get("where"),
        )

    def log_stmt(self, c: list[Any]) -> ast.Log:
        return ast.Log(span(c[0], c[1]), c[1])

    def restart_stmt(self, c: list[Any]) -> ast.Restart:
        return ast.Restart(span(c[0], last(c)), c[3], maybe(c[6]))

    def undo_stmt(self, c: list[Any]) -> ast.Undo:
        return ast.Undo(at(c[0]))

    # clauses
    def retry(self, c: list[Any]) -> _Part:
        return _Part(span(c[0], c[1]), "retry", c[1].value)

    def retry_policy(self, c: list[Any]) -> ast.RetryPolicy:
        return ast.RetryPolicy(span(c[0], c[1]), c[1])

    def retry_body(self, c: list[Any]) -> _Part:
        return _Part(span(c[0], c[-1]), "retry", (literals.integer_value(c[0]), c[1:]))

    def backoff(self, c: list[Any]) -> _Part:
        where = span(c[0], last(c))
        return _Part(where, "backoff", ast.Backoff(where, c[1], last(c), 200))

    def factor(self, c: list[Any]) -> _Part:
        percent = min(int(literals.decimal_value(c[1].value, at(c[1])) * 100), 1_000_000)
        return _Part(span(*c), "factor", percent)

    def jitter(self, c: list[Any]) -> _Part:
        return _Part(span(*c), "jitter", literals.percent(c[1]))

    def retry_on(self, c: list[Any]) -> _Part:
        return _Part(span(c[0], c[1][-1]), "on", c[1])

    def retry_never(self, c: list[Any]) -> _Part:
        return _Part(span(c[0], c[1][-1]), "never", c[1])

    def timeout(self, c: list[Any]) -> ast.Timeout:
        return ast.Timeout(span(c[0], c[1]), c[1])

    def deadline(self, c: list[Any]) -> ast.Deadline:
        return ast.Deadline(span(c[0], c[1]), c[1])

    def heartbeat(self, c: list[Any]) -> ast.Heartbeat:
        return ast.Heartbeat(span(c[0], c[1]), c[1])

    def key(self, c: list[Any]) -> ast.Key:
        return ast.Key(span(c[0], c[1]), c[1])

    def at_most_once(self, c: list[Any]) -> ast.AtMostOnce:
        return ast.AtMostOnce(at(c[0]))

    def limit(self, c: list[Any]) -> ast.Limit:
        where = at(c[1])
        name = literals.plain(where, where.start + 1, where.end - 1)
        return ast.Limit(span(c[0], last(c)), name, c[3])

    # declarations in a workflow's body
    def signal_def(self, c: list[Any]) -> ast.SignalDef:
        if c[2] == ":":
            return ast.SignalDef(span(c[0], c[3]), ident(c[1]), (), c[3])
        return ast.SignalDef(span(c[0], c[-1]), ident(c[1]), c[3])

    def query_def(self, c: list[Any]) -> ast.QueryDef:
        return ast.QueryDef(span(c[0], c[5]), ident(c[1]), c[3], c[5])

    def update_def(self, c: list[Any]) -> ast.UpdateDef:
        return ast.UpdateDef(span(c[0], last(c)), ident(c[1]), c[3], c[6])

    # conditionals and loops
    def if_stmt(self, c: list[Any]) -> ast.If:
        otherwise = c[-1]
        body = [x for x in c[:-2] if type(x) is not Token]
        arms = tuple(ast.Arm(body[n], body[n + 1]) for n in range(0, len(body), 2))
        return ast.If(span(c[0], otherwise or body[-1]), arms, otherwise)

    def match_stmt(self, c: list[Any]) -> ast.Match:
        return ast.Match(span(c[0], c[-1]), c[1], tuple(c[3:-1]))

    def case(self, c: list[Any]) -> ast.Case:
        return ast.Case(span(c[0], c[4]), c[1], c[3], c[4])

    def while_stmt(self, c: list[Any]) -> ast.While:
        return ast.While(span(c[0], c[4]), c[1], c[3], c[4])

    def for_stmt(self, c: list[Any]) -> ast.For:
        index, variable = c[1]
        words, fan = c[6] or [], None
        get = _options([*filter(None, c[4:6]), *words[1:]]).get
        if words:
            fan = ast.Fan(span(words[0], words[-1]), *_bounds(get), maybe(get("collect")))
        return ast.For(span(c[0], c[7]), index, variable, c[3], get("by"), fan, c[7])

    def fan(self, c: list[Any]) -> list[Any]:
        return c

    def percent(self, c: list[Any]) -> ast.Share:
        return ast.Share(at(c[0]), literals.percent(c[0]))

    def try_stmt(self, c: list[Any]) -> ast.Try:
        catches = tuple(x for x in c[2:-2] if type(x) is ast.Catch)
        end = c[-1] or (catches[-1] if catches else c[1])
        return ast.Try(span(c[0], end), c[1], catches, c[-1])

    def catch(self, c: list[Any]) -> ast.Catch:
        return ast.Catch(span(c[0], c[3]), c[1] or (), maybe(c[2]), c[3])

    # branches
    def saga_stmt(self, c: list[Any]) -> ast.Saga:
        return ast.Saga(span(c[0], c[1]), c[1])

    def parallel_stmt(self, c: list[Any]) -> ast.Parallel:
        branches = tuple(x for x in c if type(x) is ast.Branch)
        get = _options(c[1 : -2 - len(branches)]).get
        return ast.Parallel(span(c[0], c[-1]), *_bounds(get), maybe(get("as")), branches)

    def branch(self, c: list[Any]) -> ast.Branch:
        return ast.Branch(span(c[0], c[2]), ident(c[1]), c[2])

    def race_stmt(self, c: list[Any]) -> ast.Race:
        return ast.Race(span(c[0], c[-1]), maybe(c[2]), tuple(c[4:-1]))

    def on_arm(self, c: list[Any]) -> ast.OnArm:
        get = _options(c[2:-1]).get
        return ast.OnArm(
            span(c[0], c[-1]), ident(c[1]), maybe(get("as")), get("answer"), c[-1], get("where")
        )

    def after_arm(self, c: list[Any]) -> ast.AfterArm:
        return ast.AfterArm(span(c[0], c[3]), c[2], c[3], c[1] is not None)


def _options(c: list[Any]) -> dict[str, Any]:
    """Return the value after each keyword in a list of options, which may be in any order."""
    found: dict[str, Any] = {}
    rest = iter(c)
    for word in rest:
        _add_option(found, word.value, at(word), at(word) if word == "outcomes" else next(rest))
    return found


def _add_option(found: dict[str, Any], word: str, where: Span, value: object) -> None:
    if word in found:
        report("RWF0120", "duplicate clause", where, "already specified")
    found[word] = value


def _bounds(get: Any) -> tuple[Any, Any, Any, Any]:
    return get("limit"), get("min"), get("tolerate"), get("outcomes")


def _clauses(c: list[Any]) -> tuple[ast.Clause, ...]:
    """Return the clauses of a step, with all retry options merged into its `retry`."""
    apart = [part for part in c if type(part) is _Part and part.word != "retry"]
    found = tuple(
        retry_of(part, apart) if type(part) is _Part else part for part in c if part not in apart
    )
    if apart and not any(type(part) is ast.Retry for part in found):
        message = f"`{apart[0].word}` needs `retry` with a number of attempts"
        report("RWF0220", message, apart[0].span, "add `retry 3`")
    return found


def retry_of(retry: _Part, apart: list[_Part]) -> ast.Retry:
    """Build a retry from the options that follow it, and from those written elsewhere (``apart``)."""
    attempts, parts = retry.value
    found: dict[str, Any] = {}
    for part in (*parts, *apart):
        _add_option(found, part.word, part.span, part.value)
    backoff = found.get("backoff")
    if "factor" in found and (backoff is None or backoff.first is backoff.longest):
        report("RWF0220", "`factor` needs a `backoff` range", retry.span, "write `backoff 1s..1m`")
    elif "factor" in found:
        backoff = changed(backoff, factor_percent=found["factor"])
    return ast.Retry(
        retry.span,
        attempts,
        backoff,
        found.get("jitter", 0),
        found.get("on", ()),
        found.get("never", ()),
    )

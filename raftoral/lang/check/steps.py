"""Checks `compute` statements: the activity, its clauses and its compensation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.lang import ast
from raftoral.lang.check import certain, constants
from raftoral.lang.check.arguments import arguments
from raftoral.lang.check.nodes import const
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import DURATION, NOTHING, STRING, TIMESTAMP, UNKNOWN, is_assignable, show
from raftoral.replay.effects.base import KEY_LENGTH_MAX, is_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Activity, Definitions

ATTEMPTS_MAX: Final = 10_000

_WORDS: Final = {
    ast.Retry: "retry",
    ast.RetryPolicy: "retry",
    ast.Timeout: "timeout",
    ast.Deadline: "deadline",
    ast.Heartbeat: "heartbeat",
    ast.Key: "key",
    ast.AtMostOnce: "at_most_once",
    ast.Limit: "limit",
}
_ALL: Final = frozenset(_WORDS.values())


def compute(b: Body, node: ast.ComputeStmt) -> Node | None:
    """Return the IR of a `compute`."""
    if node.activity.text == "now" and "now" not in b.definitions.activities:
        return _now(b, node)
    clauses = options(b, node.clauses, "a compute", _ALL)
    activity = _activity(b, node.activity, node.args)
    if activity is None:
        if node.name is not None:
            b.step(node.name)
            b.declare(node.name, UNKNOWN, "compute")
        if node.compensate is not None:
            _compensate(b, node.compensate)
        return None
    what = f"activity {activity.name.text}"
    args = arguments(b, node.args, activity.params, what, node.span)
    clauses = _defaults(b, activity, clauses, node.activity)
    _warn_not_idempotent(b, node, activity, clauses)
    kind = activity.result
    if node.type is not None:
        kind = b.type_of(node.type)
        if not is_assignable(activity.result, kind):
            message = f"`{activity.name.text}` returns {show(activity.result)}, not {show(kind)}"
            b.error("RWF0210", message, node.type.span)
    slot = key = None
    if node.name is not None:
        if activity.result == NOTHING:
            message = f"`{activity.name.text}` returns no value"
            b.error("RWF0210", message, node.name.span, "remove the name")
        b.step(node.name)
        slot, key = b.declare(node.name, kind, "compute").slot, node.name.text
    undo = None
    if node.compensate is not None:
        undo = _compensate(b, node.compensate)
    return ["compute", slot, key, activity.name.text, args, clauses, undo]


def _now(b: Body, node: ast.ComputeStmt) -> Node:
    """Return the IR of ``compute t = now()``, which needs no activity."""
    for extra in (*node.args, *node.clauses, *filter(None, [node.compensate]))[:1]:
        b.error("RWF0220", "`now()` takes no arguments or clauses", extra.span)
    if node.type is not None and not is_assignable(TIMESTAMP, kind := b.type_of(node.type)):
        b.error("RWF0210", f"`now` returns timestamp, not {show(kind)}", node.type.span)
    if node.name is None:
        return ["now", None, None]
    b.step(node.name)
    return ["now", b.declare(node.name, TIMESTAMP, "compute").slot, node.name.text]


def _activity(b: Body, name: ast.Ident, args: Sequence[ast.Arg]) -> Activity | None:
    """Resolve an activity by name. Returns None if an error was reported."""
    found: Activity | None = b.definitions.find("activities", name.text)
    if found is None:
        _unknown_activity(b, name, args)
        return None
    known = b.activities.setdefault(found.name.text, found)
    if known is not found and _signature(known) != _signature(found):
        message = f"activity `{found.name.text}` has conflicting declarations in this program"
        b.error("RWF0120", message, name.span, f"differs from the one in {known.home.path}")
    return found


def _signature(activity: Activity) -> Any:
    params = [(name, param.type) for name, param in activity.params.items()]
    return params, activity.result


def _unknown_activity(b: Body, name: ast.Ident, args: Sequence[ast.Arg]) -> None:
    for arg in args:
        b.expr(arg.value)
    if b.definitions.find("functions", name.text) is not None:
        b.diagnostics.error(
            "RWF0203",
            f"`{name.text}` is a function, but `compute` calls activities",
            name.span,
            help=(f"`let x = {name.text}(...)`",),
        )
        return
    if b.definitions.find("children", name.text) is not None:
        b.diagnostics.error(
            "RWF0203",
            f"`{name.text}` is a workflow, but `compute` calls activities",
            name.span,
            help=(f"`call x = {name.text}(...)`",),
        )
        return
    label = did_you_mean(name.text, b.definitions.names("activities"), "not declared")
    help_ = () if label.startswith("did") else (
        f"declare it above: `activity {name.text}(...) -> ...`",
    )  # fmt: skip
    message = f"cannot find activity `{name.text}`"
    b.diagnostics.error("RWF0203", message, name.span, label, help=help_)


def _compensate(b: Body, node: ast.Compensate) -> Node | None:
    """Return the IR of a step's compensation."""
    if not b.in_saga:
        message = "`compensate` outside of a saga"
        b.error("RWF0332", message, node.activity.span, "no enclosing `saga { ... }`")
    clauses = options(b, node.clauses, "a compensation", _ALL)
    activity = _activity(b, node.activity, node.args)
    if activity is None:
        return None
    what = f"activity {activity.name.text}"
    args = arguments(b, node.args, activity.params, what, node.span)
    clauses = _defaults(b, activity, clauses, node.activity)
    return [activity.name.text, args, clauses]


def _defaults(b: Body, activity: Activity, clauses: list[Any], at: ast.Ident) -> list[Any]:
    """Fill in the activity's default timeout, and warn if there is no timeout or deadline."""
    timeout = activity.definition.timeout
    if clauses[1] is None and timeout is not None:
        clauses[1] = const(constants.cached(b, activity.home, timeout, DURATION, "a timeout"))
    if clauses[1] is None and clauses[2] is None and activity.name.text not in b.warned_no_timeout:
        b.warned_no_timeout.add(activity.name.text)
        b.diagnostics.warning(
            "RWF0505",
            f"`{activity.name.text}` has no timeout and may wait forever",
            at.span,
            help=("add `timeout 10s` here or to the activity",),
        )
    return clauses


def _warn_not_idempotent(
    b: Body, node: ast.ComputeStmt, activity: Activity, clauses: list[Any]
) -> None:
    """Warn about retrying an activity that is not declared `idempotent` and has no `key`."""
    if clauses[0] is None or clauses[4] is not None or activity.definition.idempotent:
        return
    b.diagnostics.warning(
        "RWF0503",
        f"`{activity.name.text}` may do its work twice",
        node.activity.span,
        "retried, but not declared `idempotent`",
        help=(
            "make it use the idempotency key that it receives, and declare it `idempotent`",
            'or pass your own key: `key "charge-{order.id}"`',
        ),
    )


# ------------------------------------------------------------------ clauses
def options(
    b: Body, clauses: Sequence[ast.Clause], what: str, allowed: frozenset[str]
) -> list[Any]:
    """Return ``[policy, timeout, deadline, heartbeat, key, once]``. Absent clauses are None, or False for ``once``.

    With a `limit` clause, ``[queue, by]`` is appended.
    """
    found: dict[str, Any] = {}
    for clause in clauses:
        word = _WORDS[type(clause)]
        if word in found:
            b.error("RWF0120", "duplicate clause", clause.span, "already specified")
        if word not in allowed:
            message = f"{what} does not support `{word}`"
            b.error("RWF0220", message, clause.span, f"it supports {' and '.join(sorted(allowed))}")
        match clause:
            case ast.Retry():
                found[word] = retry(b, clause)
            case ast.RetryPolicy(_, name):
                found[word] = _named_policy(b, name)
            case ast.Key(_, value):
                found[word] = b.value(value, STRING, "an idempotency key")
                certain.idempotency_key(b, value)
            case ast.AtMostOnce():
                found[word] = True
            case ast.Limit(_, queue, by):
                if not is_key(queue):
                    message = f"a queue name must be 1 to {KEY_LENGTH_MAX} printable characters without `/`"
                    b.error("RWF0220", message, clause.span, "invalid name")
                key = None if by is None else b.value(by, STRING, "the `by` key of a queue")
                found[word] = [queue, key]
            case ast.Timeout(_, value) | ast.Deadline(_, value) | ast.Heartbeat(_, value):
                found[word] = certain.limit(b, value, f"a {word}")
    policy = found.get("retry")
    if found.get("at_most_once") and policy is not None and "Interrupted" not in policy[5]:
        span = next(c.span for c in clauses if isinstance(c, ast.AtMostOnce))
        message = "`at_most_once` conflicts with a `retry` that does not list `Interrupted`"
        b.error("RWF0220", message, span, "remove one of them, or write `retry 3 on Interrupted`")
    words = ("retry", "timeout", "deadline", "heartbeat", "key")
    limit = [found["limit"]] if "limit" in found else []
    return [*(found.get(word) for word in words), bool(found.get("at_most_once")), *limit]


def _named_policy(b: Body, name: ast.Ident) -> Node | None:
    policy: ast.PolicyDef | None = b.definitions.find("policies", name.text)
    if policy is None:
        label = did_you_mean(name.text, b.definitions.names("policies"), "not defined")
        b.error("RWF0203", f"cannot find policy `{name.text}`", name.span, label)
        return None
    alias, _, _ = name.text.rpartition(".")
    home = b.definitions.imports[alias] if alias else b.definitions
    return policy_of(b, home, policy)


def policy_of(b: Any, home: Definitions, policy: ast.PolicyDef) -> Node | None:
    """Return the IR of a named policy, whose delays must be constant."""
    retry_ = policy.retry
    delays: list[Node | None] = [None, None]
    if retry_.backoff is not None:
        for place, node in enumerate((retry_.backoff.first, retry_.backoff.longest)):
            delays[place] = const(
                constants.cached(b, home, node, DURATION, "the backoff of a policy")
            )
    reporter = b if home is b.definitions else None
    return _policy(reporter, home, retry_, delays)


def retry(b: Body, clause: ast.Retry) -> Node | None:
    """Return the IR of a retry policy; None for a single attempt."""
    delays: list[Node | None] = [None, None]
    if clause.backoff is not None:
        delays = [
            b.value(clause.backoff.first, DURATION, "a backoff"),
            b.value(clause.backoff.longest, DURATION, "a backoff"),
        ]
    return _policy(b, b.definitions, clause, delays)


def _policy(b: Any, home: Definitions, clause: ast.Retry, delays: list[Node | None]) -> Node | None:
    """Return the IR of a retry policy. ``b`` is None for an imported policy, whose own file reports its errors."""
    factor = 200 if clause.backoff is None else clause.backoff.factor_percent
    if b is not None:
        if not 1 <= clause.attempts <= ATTEMPTS_MAX:
            message = f"the number of attempts must be between 1 and {ATTEMPTS_MAX:,}"
            b.error("RWF0220", message, clause.span)
        if clause.jitter_percent > 100:
            b.error("RWF0220", "`jitter` cannot exceed 100%", clause.span)
        if factor < 100 and clause.backoff is not None:
            b.error("RWF0220", "`factor` must be at least 1", clause.backoff.span)
    only, never = home.error_names(clause.only), home.error_names(clause.never)
    if clause.attempts == 1:
        return None
    return [clause.attempts, *delays, factor, clause.jitter_percent, only, *[never] * bool(never)]

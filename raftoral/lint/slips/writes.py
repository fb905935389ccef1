"""Find changes that are not recorded, and variables that a step shares with the workflow.

A replay does not call a step's function again. It only gets the recorded result, so any other change is lost. Each of
these is a *slip* (RPY38), a misuse that Python accepts:

    approved.value = True                        # only `yield from approved.set(True)` records it
    yield from Compute("fee", add_fee, order)    # sets `order.total` in a copy, and the code then reads `order`

Here `approved` is a *checkpoint*: the handle of a value that is recorded in the history. `Compute` is the step that
calls a function.

The module also reports state that is shared by accident: a constant idempotency key, a container in the body of a
class, and a closure that reads a loop's variable after the loop has moved on.

`Code` is an index of one function: the parent of each node, and the bindings and reads of each variable. A *kind* is an
inferred type, such as "list", or "flow" for a generator of effects.

``code.names.target`` resolves an expression, for example to a `Function` of the project, and ``code.names.effect`` says
whether a call describes a step. ``code.library_name`` gives the short name of something from Raftoral, such as
"Compute". `bound_arguments` maps a function's parameters to a call's arguments. A slip is (node, message, fix).
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint.modules import Class, Function
from raftoral.lint.slips.code import Code, bound_arguments

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.slips.code import Found

_MUTATORS: Final = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "sort", "reverse"}
    | {"pop", "popleft", "popitem", "remove", "discard", "clear"}
)
_CONTAINERS: Final = ("list", "dict", "set")
_LOOPS: Final = (ast.For, ast.While, ast.ListComp, ast.DictComp, ast.GeneratorExp)
_LOST_CHANGE: Final = "this step's change of `{}` is not recorded, so the workflow loses it"
_FIX: Final = "pass values to a step as arguments, and use what it returns"


def check(code: Code) -> Found:
    """Yield the slips of one function."""
    yield from _check_rebinding(code)
    for node in code.nodes:
        yield from _check_node(code, node)
        changed = _changed_object(node)
        if isinstance(changed, ast.Attribute) and _is_shared(code, changed):
            yield changed, f"all runs share the class's `{changed.attr}`", "create it in `__init__`"


def _check_node(code: Code, node: ast.AST) -> Found:
    """Yield the slips of an assignment to a checkpoint's value, or of a call that describes steps."""
    match node:
        case ast.Attribute(owner, "value", ast.Store()) if _is_checkpoint(code, owner):
            yield (
                node,
                "this does not record the value",
                f"write `yield from {ast.unparse(owner)}.set(...)`",
            )
        # `Compute(key, function, ...)`.
        case ast.Call(callee, [_, function, *_]) if code.library_name(callee) == "Compute":
            for name in sorted(_changed_by_step(code, function)):
                yield function, _LOST_CHANGE.format(name), _FIX
            yield from _check_capture(code, node, function)
        # `step.compensate(function)`: a saga calls that function later, if it must undo the step.
        case ast.Call(ast.Attribute(_, "compensate"), [function, *_]) if code.names.effect(node):
            yield from _check_capture(code, node, function, is_deferred=True)
        case ast.Call(ast.Attribute(_, "idempotency_key"), [ast.Constant() as key]) if (
            code.names.effect(node)
        ):
            yield (
                key,
                "all runs share this key, so the service does the work only once",
                "build it from the run's data, or use the default key",
            )
        # A call of an inner generator. Its body reads the loop's variables only once it is iterated.
        case ast.Call(callee) if code.names.kind(node) == "flow":
            if getattr(code.names.target(callee), "is_generator", False):
                yield from _check_capture(code, node, callee)
        case _:
            pass


def check_arguments(code: Code) -> Iterator[tuple[tuple[ast.AST, str, str], bool]]:
    """Yield the steps that change their copy of an argument that is read later, and whether the slip is certain."""
    for node in code.nodes:
        match node:
            # `yield from Compute(key, function, *args)` as a statement, so that the step's result is discarded.
            case ast.Expr(ast.YieldFrom(step) | ast.Yield(step)) if (
                isinstance(step, ast.Call)
                and code.library_name(step.func) == "Compute"
                and len(step.args) > 1
            ):
                function, *args = step.args[1:]
                for name in sorted(_changed_by_call(code, function, args, step.keywords)):
                    is_read = any(each.lineno > (step.end_lineno or 0) for each in code.reads[name])
                    if is_read and _is_of_workflow(code, name):
                        # A slip that is not certain is reported as a warning.
                        is_certain = name in _only_changed(code, function, args, step.keywords)
                        yield (function, _LOST_CHANGE.format(name), _FIX), is_certain
            case _:
                pass


def _only_changed(
    code: Code, callee: ast.expr, args: list[ast.expr], keywords: list[ast.keyword]
) -> set[str]:
    """Return the variables that a call changes without using the change itself, which must thus be for the caller."""
    if not isinstance(target := code.names.target(callee), Function):
        return set()
    inner = Code.of(code.names.project, target)
    return {
        _variable_of(value)
        for name, value in bound_arguments(target, args, keywords).items()
        if _is_write_only(inner, name, is_container=code.names.kind(value) in _CONTAINERS)
    }


def _is_write_only(code: Code, parameter: str, *, is_container: bool) -> bool:
    """Return whether each use of a parameter changes it, or reads a field that is not assigned.

    ``order.total = order.price * 2`` alone is write-only. If the function goes on to use ``order.total``, the change
    may be meant for the function itself.
    """
    uses = [code.parents[each] for each in code.reads[parameter]]
    written = [each for each in uses if isinstance(getattr(each, "ctx", None), ast.Store)]
    # A call such as `x.add(...)` counts as a change only for a list, a dict or a set. The `add` of another object may
    # write to a database, which is not lost.
    if is_container:
        return all(each in written or _is_mutating_statement(code, each) for each in uses)
    written_fields = {getattr(each, "attr", "") for each in written}

    def may_see_change(use: ast.AST) -> bool:
        # The whole object is used, as in `save(order)`.
        if not isinstance(use, ast.Attribute):
            return True
        reads_written_field = use not in written and use.attr in written_fields
        # A method, as in `order.save()`, may read any field.
        is_method_call = getattr(code.parents[use], "func", None) is use
        return reads_written_field or is_method_call

    return bool(written_fields) and not any(map(may_see_change, uses))


def _is_mutating_statement(code: Code, use: ast.AST) -> bool:
    """Return whether ``use`` is the ``items.append`` in a statement ``items.append(x)``, which drops the result."""
    call = code.parents[use]
    container = getattr(use, "value", use)
    return _changed_object(call) is container and isinstance(code.parents[call], ast.Expr)


def _is_checkpoint(code: Code, node: ast.AST) -> bool:
    # `steps_of` returns the steps whose result the expression may be.
    return {step.effect for step in code.steps_of(node)} == {"Checkpoint"}


def _check_rebinding(code: Code) -> Found:
    """Report ``approved = True`` after ``approved = yield from Checkpoint(...)``."""
    # `first` and `later` are the places that bind the variable, in source order.
    for name, (first, *later) in code.bindings.items():
        if not (later and _is_checkpoint(code, first)):
            continue
        for node in later:
            if not isinstance(node, ast.Assign) or _is_checkpoint(code, node):
                continue
            if not _may_be_deliberate(code, name, node):
                yield (
                    node,
                    "this replaces the variable, and does not set the checkpoint",
                    f"write `yield from {name}.set(...)`",
                )


def _may_be_deliberate(code: Code, name: str, assignment: ast.Assign) -> bool:
    """Return whether an assignment to the variable of a checkpoint may be meant to replace its handle."""
    # `approved = approved.value` or `approved = None` gives the handle up on purpose.
    if ast.unparse(assignment.value) in ("None", f"{name}.value", f"{name}.get()"):
        return True
    # If later code uses `approved.set` or `approved.value`, the new value may be another checkpoint, as in
    # `approved = other`. A constant cannot be one.
    stays_handle = any(
        each.lineno > (assignment.end_lineno or 0)
        and getattr(code.parents[each], "attr", "") in ("set", "value")
        for each in code.reads[name]
    )
    return stays_handle and not isinstance(assignment.value, ast.Constant)


def _changed_object(node: ast.AST) -> ast.expr | None:
    """Return the expression whose object a node visibly changes."""
    match node:
        case ast.Call(ast.Attribute(owner, method)) if method in _MUTATORS:
            return owner
        case ast.Subscript(owner, _, ast.Store() | ast.Del()) | ast.Attribute(
            owner, _, ast.Store() | ast.Del()
        ):
            return owner
        # `self.items += [x]` changes the list in place.
        case ast.AugAssign(ast.Attribute() as target):
            return target
        case _:
            return None


def _is_shared(code: Code, field: ast.Attribute) -> bool:
    """Return whether a field is a container in the body of a plain class, and no object gets its own."""
    kind = code.names.kind(field.value)
    # The kind of an object is its class. A base class, such as a model's, may give each object its own copy.
    if not isinstance(kind, Class) or kind.node.bases:
        return False
    is_container = False
    for node in (*ast.walk(kind.module.tree), *code.nodes):
        match node:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                targets = getattr(target, "elts", [target])
                # Any `x.items = ...` may give the objects their own container.
                if any(getattr(each, "attr", "") == field.attr for each in targets):
                    return False
                # `items = []` in the body of the class.
                if node in kind.node.body and getattr(target, "id", "") == field.attr:
                    is_container = code.names.kind(value) in _CONTAINERS
            case _:
                pass
    return is_container


# ------------------------------------------------------------------ the functions of steps
def _closure(code: Code, function: ast.expr) -> ast.AST | None:
    """Return the lambda or the inner function that an expression refers to."""
    match code.bindings.get(getattr(function, "id", "")), code.names.target(function):
        # A variable whose only binding is `f = lambda: ...`.
        case [ast.Assign(_, ast.Lambda() as assigned)], _:
            return assigned
        # A function that is defined inside another one.
        case _, Function(outer=Function()) as inner:
            return inner.node
        case _:
            return function if isinstance(function, ast.Lambda) else None


def _assigned(node: ast.AST) -> set[str]:
    return {
        each.id
        for each in ast.walk(node)
        if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
    }


def _nonlocals(function: ast.AST) -> set[str]:
    return {
        name for each in ast.walk(function) if isinstance(each, ast.Nonlocal) for name in each.names
    }


def _free_variables(function: ast.AST) -> set[str]:
    """Return the names that a lambda or an inner function takes from the code around it."""
    own = _assigned(function) | {
        each.arg for each in ast.walk(function) if isinstance(each, ast.arg)
    }
    # Only the body counts: in `lambda n=n: send(n)`, the default is evaluated at once. A lambda's body is no list.
    body = getattr(function, "body", [])
    parts = body if isinstance(body, list) else [body]
    used = {each.id for part in parts for each in ast.walk(part) if isinstance(each, ast.Name)}
    return (used - own) | _nonlocals(function)


def _variable_of(node: ast.expr | None) -> str:
    """Return ``order`` for ``order.items[0]``."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _changed_in(function: ast.AST) -> set[str]:
    """Return the variables whose objects a function visibly changes, except those that it assigns."""
    changed = {_variable_of(_changed_object(each)) for each in ast.walk(function)}
    return changed - _assigned(function)


def _changed_by_call(
    code: Code, callee: ast.expr, args: list[ast.expr], keywords: list[ast.keyword]
) -> set[str]:
    """Return the caller's variables whose objects a call visibly changes."""
    target = code.names.target(callee)
    if not isinstance(target, Function):
        # Such as `items.append`.
        return {_variable_of(callee)} if getattr(callee, "attr", "") in _MUTATORS else set()
    # For `order.add_fee`, the variable `order` is passed as `self`.
    passed = {"self": callee} | bound_arguments(target, args, keywords)
    changed = _changed_in(target.node)
    return {_variable_of(value) for name, value in passed.items() if name in changed}


def _changed_by_step(code: Code, function: ast.expr) -> set[str]:
    """Return the workflow's variables that a step visibly changes."""
    # With no arguments, this finds the object of a method, as in `Compute(key, order.add_fee)`. The step's arguments
    # are left to `check_arguments`.
    changed = _changed_by_call(code, function, args=[], keywords=[])
    if (closure := _closure(code, function)) is not None:
        changed |= _changed_by_closure(code, closure)
    return {name for name in changed if _is_of_workflow(code, name)}


def _changed_by_closure(code: Code, closure: ast.AST) -> set[str]:
    """Return the variables around a lambda or an inner function that it changes, by itself or through its calls."""
    changed = _changed_in(closure) | (_nonlocals(closure) & _assigned(closure))
    # A closure that it calls can reach the workflow's variables without an argument.
    by_other_closures: set[str] = set()
    for call in ast.walk(closure):
        if isinstance(call, ast.Call):
            changed |= _changed_by_call(code, call.func, call.args, call.keywords)
            if (other := _closure(code, call.func)) is not None:
                by_other_closures |= (_changed_in(other) | _nonlocals(other)) & _free_variables(
                    other
                )
    return (changed & _free_variables(closure)) | by_other_closures


def _is_of_workflow(code: Code, variable: str) -> bool:
    """Return whether a variable belongs to a generator, which is the workflow or a helper that takes steps."""
    return (owner := code.owner_of(variable)) is not None and owner.function.is_generator


def _yields_any(loop: ast.AST, variables: set[str]) -> bool:
    """Return whether a `yield` in a loop mentions one of the variables."""
    yields = (each for each in ast.walk(loop) if isinstance(each, ast.Yield | ast.YieldFrom))
    return any(getattr(part, "id", "") in variables for each in yields for part in ast.walk(each))


def _check_capture(
    code: Code, step: ast.Call, function: ast.expr, *, is_deferred: bool = False
) -> Found:
    """Report a closure that reads a loop's variable after the loop has moved on.

    In ``[Compute(str(n), lambda: send(n)) for n in items]``, each lambda runs later, and sees the last `n`.
    ``is_deferred`` is set for a compensation, which runs later even if its step is yielded at once.
    """
    if (closure := _closure(code, function)) is None:
        return
    # Climb from the step to the loops around it. `stored_in` are the variables that the step is put into.
    node: ast.AST = step
    stored_in: set[str] = set()
    while (parent := code.parents.get(node)) is not None:
        node = parent
        # The step is yielded or returned before the loop moves on.
        if isinstance(node, ast.Yield | ast.YieldFrom | ast.Return) and not is_deferred:
            return
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.Expr):
            # Such as `step` in `step = ...`, or `steps` in `steps.append(...)`. "" stands for no variable.
            stored_in = _assigned(node) | (_changed_in(node) - {""})
        # Only a loop that contains the closure's definition counts.
        elif isinstance(node, _LOOPS) and closure in ast.walk(node):
            # The step also runs in time if the variable that holds it is yielded inside the loop.
            if not is_deferred and _yields_any(node, stored_in):
                return
            for name in sorted(_assigned(node) & _free_variables(closure)):
                yield (
                    function,
                    f"this runs after the loop, so it sees only the last `{name}`",
                    f"pass `{name}` as an argument",
                )

"""Follow the errors of one class from each step to a handler for that class, for the lint rule RPY28.

A step's error matches ``except Declined`` only if the step *declares* that class, by listing it in ``raises``. A child
workflow must declare it too:

    try:
        yield from Compute("pay", charge).raises(Declined)
        yield from CallWorkflow("tip", tip)    # fails with `Declined`, but `tip` does not declare it
    except Declined: ...

The handler runs for the first step, so it does not look wrong, but it misses the child's error.
`raftoral.lint.declared_errors` asks whether any step can reach a handler. This module looks at each step, and counts
only what the source shows for certain. `Arrivals` does that; the functions above it read handlers.

Code *handles* an error if it has an `except` or a `suppress` for it that does more than raise it again.

A step raises its error where it is yielded, which need not be where it is written. In `yield from
guarded(Compute(...))`, the helper `guarded` yields the step, and may handle the error itself. So the walk carries a
`_Use` with each syntax node, which is `POSSIBLE` for this `Compute`. Such a step is never reported.

`Names` resolves a name in the source to a `Target`: a `Class`, `Function` or `Variable` of the project, a `Builtin`, or
something `External`.
"""

from __future__ import annotations

import ast
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lint.declared_errors import Declarations, is_failure_class, project_classes
from raftoral.lint.kinds import Names, innermost_call
from raftoral.lint.modules import Class, Function, Project, Variable, own_nodes, per_project
from raftoral.lint.names import Builtin, External
from raftoral.lint.uses import decorated_as, role_decorator

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.lint.names import Target

_DEPTH_MAX: Final = 20
"""Ends a cycle of constants, such as ``A = B`` and ``B = A``."""
_EVERY_ERROR: Final = (Builtin("Exception"), Builtin("BaseException"))
_DECISIONS: Final = (ast.If, ast.Match, ast.Return, ast.Break, ast.Continue)
_DEFERRED: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.GeneratorExp)
"""The syntax whose body runs later, and not where it is written."""
_COLLECTIONS: Final = (ast.List, ast.Tuple, ast.Dict, ast.Starred, ast.keyword)


class _Use(Enum):
    """What the source shows about where a syntax node runs."""

    POSSIBLE = auto()
    """It may run elsewhere, or under a handler that cannot be read."""
    EVALUATED = auto()
    """It runs here. If it creates a step, that may be yielded elsewhere."""
    YIELDED = auto()
    """The steps that it creates are yielded here."""


class Missed(NamedTuple):
    """A step whose error passes a handler that names its class: which one, and what to write."""

    source: str
    """Such as "the child `tip`"."""
    remedy: str
    """A format string, in which ``{0}`` stands for the class."""


def classes_in(names: Names, expression: ast.expr | None, depth: int = 0) -> Iterator[Target]:
    """Yield the classes that an `except` or an `isinstance` names, also through tuples and constants."""
    # Match both the syntax and what it resolves to.
    match expression, None if expression is None else names.target(expression):
        case None, _:
            # A bare `except:`.
            yield Builtin("BaseException")
        case ast.Tuple(items), _:
            for each in items:
                yield from classes_in(names, each, depth)
        case ast.BinOp(left, _, right), _:
            # `A | B` in an `isinstance`, or the sum of two tuples.
            yield from classes_in(names, ast.Tuple([left, right]), depth)
        case ast.Starred(value), _:
            yield from classes_in(names, value, depth)
        # A module variable that is assigned once.
        case _, Variable(module, _, [ast.expr() as value]) if depth < _DEPTH_MAX:
            yield from classes_in(Names.at_top(names.project, module), value, depth + 1)
        case _, target if target is not None:
            yield target
        case _:
            pass


def catches_steps(target: Target | None) -> bool:
    """Return whether a handler for a class gets the failure of any step."""
    return target in _EVERY_ERROR or getattr(target, "dotted", "").endswith(".WorkflowFailed")


def suppressed(names: Names, node: ast.With) -> list[ast.expr]:
    """Return the arguments of each `suppress` in a `with`."""
    return [
        each
        for call in (item.context_expr for item in node.items)
        if isinstance(call, ast.Call)
        and getattr(names.target(call.func), "dotted", "") == "contextlib.suppress"
        for each in call.args
    ]


def handled_by(names: Names, node: ast.AST) -> list[Target]:
    """Return the classes that a `try` or a `with` handles; none for another node."""
    if isinstance(node, ast.With):
        return [*classes_in(names, ast.Tuple(suppressed(names, node)))]
    handlers = node.handlers if isinstance(node, ast.Try | ast.TryStar) else ()
    return [
        target
        for each in handlers
        if not _always_raises_again(each)
        for target in classes_in(names, each.type)
    ]


def _always_raises_again(handler: ast.ExceptHandler) -> bool:
    """Return whether a handler ends by raising its error again, and has no branch or jump before that."""
    match handler.body[-1]:
        case ast.Raise(None | ast.Name(handler.name)):
            return not any(isinstance(each, _DECISIONS) for each in ast.walk(handler))
        case _:
            return False


def handled_around(names: Names, node: ast.AST) -> list[Target]:
    """Return the classes that a `try` or a `with` handles, and those around it in its function."""
    return [
        target
        for outer in own_nodes(names.function.node)
        if isinstance(outer, ast.Try | ast.TryStar | ast.With)
        and (outer is node or any(node in ast.walk(each) for each in outer.body))
        for target in handled_by(names, outer)
    ]


def _children_with_uses(names: Names, node: ast.AST, use: _Use) -> list[tuple[ast.AST, _Use]]:
    """Return the children of a node that is no effect, each with its use.

    If the node is yielded, so are the parts that make up its value: the items of a list, the body of a lambda, both
    sides of a conditional expression, and the value of a variable. Other children are just evaluated.
    """
    parts, yielded = [*ast.iter_child_nodes(node)], list[ast.AST]()
    match node, use:
        case _, _Use.POSSIBLE:
            pass
        case (ast.YieldFrom(value), _) | (ast.Lambda(_, value), _Use.YIELDED):
            yielded = [value]
        case ast.ListComp(value) | ast.GeneratorExp(value) | ast.DictComp(_, value), _Use.YIELDED:
            yielded = [value]
        case ast.IfExp(_, first, second), _Use.YIELDED:
            yielded = [first, second]
        case ast.Name(name), _Use.YIELDED:
            parts = yielded = _only_value(names, name)
        case _, _Use.YIELDED if isinstance(node, _COLLECTIONS):
            yielded = parts
        case _ if isinstance(node, _DEFERRED) or _may_swallow(names, node):
            use = _Use.POSSIBLE
        case _:
            pass
    rest = use if use is _Use.POSSIBLE else _Use.EVALUATED
    return [(each, _Use.YIELDED if each in yielded else rest) for each in parts]


def _only_value(names: Names, name: str) -> list[ast.AST]:
    """Return the value of a local variable that is assigned once and used once."""
    function = names.function.node
    # The name must occur twice: in its assignment, and in the use that is being read.
    if sum(isinstance(it, ast.Name) and it.id == name for it in ast.walk(function)) != 2:
        return []
    values: list[ast.AST] = []
    for each in own_nodes(function):
        if isinstance(each, ast.Assign | ast.AnnAssign) and each.value is not None:
            target = each.targets[0] if isinstance(each, ast.Assign) else each.target
            if isinstance(target, ast.Name) and target.id == name:
                values.append(each.value)
    return values


def _may_swallow(names: Names, node: ast.AST) -> bool:
    """Return whether a node is a `with` whose context manager may be the application's own, and so hide an error."""
    return isinstance(node, ast.With) and not all(
        isinstance(names.target(getattr(each.context_expr, "func", each.context_expr)), External)
        for each in node.items
    )


class Arrivals:
    """The errors of the class ``caught`` that leave some statements, and the helpers that these use."""

    def __init__(
        self,
        names: Names,
        statements: Iterable[ast.AST],
        caught: Target,
        parents: frozenset[Function] = frozenset(),
    ) -> None:
        """``parents`` are the functions whose reading has led here. A child among them is not read again."""
        self._caught, self._parents = caught, parents
        self._shares_helpers = not parents
        """Whether a helper's result comes from the cache. `_arrivals_of_helper` says why nested reads skip it."""
        self._seen = {(names.function, use) for use in _Use}
        """Each (function, use) that has been read. It starts with the current function, in case that calls itself."""
        self.is_declared = False
        """Whether a step or a child declares the class, so that the handler gets its error."""
        self.is_certain = False
        """Whether such a step is yielded here, or the code raises the class as a `WorkflowFailed`."""
        self.children: list[Missed] = []
        """The children that fail with the class, but do not declare it."""
        self.subclasses: list[Class] = []
        """The subclasses that a step declares without the class."""
        self._read(names, [(each, _Use.EVALUATED) for each in statements])

    def _read(self, names: Names, pending: list[tuple[ast.AST, _Use]]) -> None:
        """Walk the ``pending`` nodes of one function and their children, and record the errors that leave them."""
        seen = set()
        for node, use in pending:  # The list grows during iteration.
            if (node, use) in seen:
                continue
            seen.add((node, use))
            # An *effect* describes a step. `names.effect` gives its name, such as "Compute", or None for other calls.
            if isinstance(node, ast.Call) and (effect := names.effect(node)) is not None:
                # An effect that is created here but not yielded here may be yielded under any handler.
                own = use if use is _Use.YIELDED else _Use.POSSIBLE
                pending += [(each, own) for each in self._read_effect(names, node, effect, own)]
                continue
            parts = _children_with_uses(names, node, use)
            if any(self._is_caught_by(names, each) for each in handled_by(names, node)):
                # An inner `try` or `with` handles the error, so none leaves its body.
                parts = [
                    (it, its_use) for it, its_use in parts if it not in getattr(node, "body", ())
                ]
            elif isinstance(node, ast.Raise) and node.exc and use is not _Use.POSSIBLE:
                self._read_raise(names, node.exc)
            elif isinstance(node, ast.Call):
                self._read_helper(names, names.target(node.func), use)
            elif isinstance(node, ast.Name | ast.Attribute):
                # A function that is only named, and neither called nor yielded, may run anywhere.
                own = use if use is _Use.YIELDED else _Use.POSSIBLE
                self._read_helper(names, names.target(node), own)
            pending += parts

    def _read_raise(self, names: Names, error: ast.expr) -> None:
        """Read ``raise Declined`` or ``raise Declined(...)``. It counts only for a subclass of `WorkflowFailed`."""
        raised = names.target(getattr(error, "func", error))
        if isinstance(raised, Class) and is_failure_class(names, raised):
            # `project_classes` returns a class with its bases in the project.
            self.is_certain |= self._caught in project_classes(names, raised)

    def _is_caught_by(self, names: Names, target: Target) -> bool:
        """Return whether a handler for the class ``target`` would take the errors that are being followed."""
        own = (self._caught, *project_classes(names, self._caught))
        return catches_steps(target) or target in own

    def _read_helper(self, names: Names, target: Target | None, use: _Use) -> None:
        """Read a function whose call has the use ``use``."""
        if not isinstance(target, Function) or (target, use) in self._seen:
            return
        self._seen.add((target, use))
        # An activity or a workflow is no helper: its code does not run in this workflow.
        if role_decorator(target, names) is not None:
            return
        if not self._shares_helpers:
            self._read_body(names, target, use)
            return
        found = _arrivals_of_helper(names.project, target, use, self._caught)
        self.is_declared |= found.is_declared
        self.is_certain |= found.is_certain
        self.children += found.children
        self.subclasses += found.subclasses

    def _read_body(self, names: Names, target: Function, use: _Use) -> None:
        """Read the statements of the helper ``target``, whose call has the use ``use``."""
        is_generator = any(isinstance(each, ast.YieldFrom) for each in own_nodes(target.node))
        # A decorator may handle the error. And a generator that is created without being yielded runs elsewhere.
        if target.node.decorator_list or (is_generator and use is _Use.EVALUATED):
            use = _Use.POSSIBLE
        body = target.node.body
        pending: list[tuple[ast.AST, _Use]] = [
            (each, use if use is _Use.POSSIBLE else _Use.EVALUATED) for each in body
        ]
        # In `yield from payment()`, a plain function returns the step that the caller yields.
        if not is_generator:
            pending += [(it.value, use) for it in body if isinstance(it, ast.Return) and it.value]
        self._read(Names.of(names.project, target), pending)

    def _read_effect(self, names: Names, call: ast.Call, effect: str, use: _Use) -> list[ast.AST]:
        """Read an effect with its chain of options, and return the parts that may have further steps."""
        # For `Compute(...).raises(A).retry(3)`: the calls of `retry`, of `raises`, and last of `Compute`.
        chain = [call]
        while isinstance(inner := getattr(chain[-1].func, "value", None), ast.Call):
            chain.append(inner)
        first = chain[-1]
        # A group of branches with `tolerate` may return their errors as results, so none is certain to leave it.
        if any(getattr(each.func, "attr", "") == "tolerate" for each in chain):
            return []
        # Other effects declare nothing, but their arguments may be steps, such as the branches of a `Parallel`.
        if effect not in ("Compute", "CallWorkflow"):
            return [first.func, *(it for each in chain for it in (*each.args, *each.keywords))]
        declared = Declarations()
        for each in chain:
            declared.read(names, each, effect)
        # `declared` has the errors in the step's `raises`. `declares` is true only if the source shows the class there,
        # and `may_declare` is false only if the source rules that out.
        if declared.declares(names, self._caught):
            self.is_declared = True
            self.is_certain |= use is _Use.YIELDED
        elif (
            use is _Use.YIELDED
            and not declared.may_declare(names, self._caught)
            and innermost_call(call) is first
        ):
            self._read_undeclaring_step(names, first, effect, declared)
        # If the chain starts with a helper of the project, as in `payment().retry(3)`, that helper is read next.
        return [first.func] if isinstance(names.target(first.func), Function) else []

    def _read_undeclaring_step(
        self, names: Names, call: ast.Call, effect: str, declared: Declarations
    ) -> None:
        """Read a step that certainly does not declare the class. ``call`` creates it.

        Its author may still expect the handler to run, if the step declares a subclass, or calls a child that fails
        with the class.
        """
        classes = (each for each in declared.errors if isinstance(each, Class))
        self.subclasses += [it for it in classes if self._caught in project_classes(names, it)]
        if effect == "CallWorkflow" and len(call.args) > 1:
            _key, child, *_ = call.args
            self._read_child(names, child)

    def _read_child(self, names: Names, given: ast.expr) -> None:
        """Add a child to `children` if it fails with the class, but the handler does not match its error.

        ``given`` is the argument of `CallWorkflow`: the child's function, or its name as a string.
        """
        name = given.value if isinstance(given, ast.Constant) else None
        is_named = isinstance(name, str)
        child = (
            names.in_module(names.function.module, str(name)) if is_named else names.target(given)
        )
        if not isinstance(child, Function) or child in self._parents:
            return
        if decorated_as(child, names) != "workflow":
            return
        own = Names.of(names.project, child)
        inner = Arrivals(own, child.node.body, self._caught, self._parents | {child})
        declared = Declarations()
        declared.read_function(names, child)
        is_declared = declared.declares(names, self._caught)
        # A step of the child declares a subclass, such as `CardExpired`, and the child itself does not.
        has_undeclared_subclass = any(each not in declared.errors for each in inner.subclasses)
        is_bare = len(child.node.decorator_list) == 1  # Another decorator may handle the error.
        passes_error_on = inner.is_certain or inner.children or has_undeclared_subclass
        # The handler misses the child's error in two cases. Either the child declares the class, but the call gives
        # only its name, which carries no declarations. Or the child lets the error escape without declaring it.
        if is_declared or (is_bare and passes_error_on):
            function = child.node.name
            remedies = [f"pass the function `{function}` instead of its name"] if is_named else []
            if not is_declared:
                remedies.append(f"declare it on `{function}`: `@durable(raises=({{0}},))`")
            self.children.append(Missed(f"the child `{function}`", ", and ".join(remedies)))


@per_project
def _arrivals_of_helper(project: Project, helper: Function, use: _Use, caught: Target) -> Arrivals:
    """Return the errors that leave a helper, and cache them for the project.

    The helpers that it calls in turn are read afresh, and not taken from the cache. Otherwise the result for two
    helpers that call each other would depend on which was read first.
    """
    names = Names.of(project, helper)
    arrivals = Arrivals(names, (), caught, parents=frozenset({helper}))
    arrivals._read_body(names, helper, use)  # noqa: SLF001
    return arrivals


def tested_classes(handler: ast.ExceptHandler) -> Iterator[ast.expr]:
    """Yield the classes against which a handler tests its error, with `isinstance` or `match`."""
    for node in ast.walk(handler):
        match node:
            case ast.Call(ast.Name("isinstance"), [ast.Name(handler.name), classes]):
                yield classes
            case ast.Match(ast.Name(handler.name), cases):
                patterns = (part for each in cases for part in ast.walk(each.pattern))
                yield from (each.cls for each in patterns if isinstance(each, ast.MatchClass))
            case _:
                pass

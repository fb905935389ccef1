"""Where the values of a function come from, and where they are used.

The checks for *slips*, misuses of the API that Python accepts, share this index. To report the second line, a check
must know that `approved` is the result of a `Checkpoint` (`Code.steps_of`), and that its truth is tested
(`Code.is_tested`):

    approved = yield from Checkpoint("approved", False)
    if approved:

A *kind* is a coarse type that the lint infers, such as "set", "effect", or "flow" for a generator of effects.

An *effect* describes a step. ``names.effect(call)`` is the name of the one that a call creates, such as "Compute", and
``names.target`` resolves an expression to a `Function` of the project or an `External` name of a library. `own_nodes`
lists a function's nodes without the bodies of inner functions, and `per_project` caches a function's results.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from raftoral.lint.kinds import GROUPS, Names, innermost_call
from raftoral.lint.modules import Function, Project, arguments_of, own_nodes, per_project
from raftoral.lint.names import External
from raftoral.lint.uses import decorated_as

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.names import Kind

Found: TypeAlias = "Iterator[tuple[ast.AST, str, str]]"
"""The node, the message and the fix of each slip."""

_DEPTH_MAX: Final = 3
"""How far `Code.steps_of` follows variables and helpers. The limit ends cycles such as ``a = b; b = a``."""


class _Inferred(NamedTuple):
    """The kinds that the body of a helper shows. None means unknown."""

    of_call: str | None = None
    """The kind of ``helper()``: "flow" or "set"."""
    of_yield_from: str | None = None
    """The kind of ``yield from helper()``: "set" if the helper is a generator that may return one."""


class DeepNames(Names):
    """Also infers kinds from the bodies of helpers. `Names`, its base, goes mainly by their annotations.

    With ``def tags(order): return set(order.tags)``, it knows that ``tags(order)`` is a set.
    """

    def _result_kind(self, function: Function) -> Kind | None:
        """Return the kind of ``function(...)``."""
        kind = super()._result_kind(function)
        # A decorator may change what a call returns, so the body proves nothing. But a workflow is always a flow.
        if function.node.decorator_list and kind == "generator":
            is_workflow = decorated_as(function, self) == "workflow"
            return "flow" if is_workflow else kind
        if kind not in (None, "generator"):
            return kind
        return self._inferred(function).of_call or kind

    def _declared_result_kind(self, node: ast.expr | None) -> Kind | None:
        """Return the kind of ``yield from node``."""
        kind = super()._declared_result_kind(node)
        helper = self.target(node.func) if isinstance(node, ast.Call) else None
        if kind or not isinstance(helper, Function):
            return kind
        return self._inferred(helper).of_yield_from

    def _inferred(self, function: Function) -> _Inferred:
        """Infer a helper's kinds from its `return` and `yield from` expressions, once for each project."""
        known = _inferred_kinds(self.project)
        if function not in known:
            # A helper that calls itself finds this empty entry, which ends the recursion.
            known[function] = _Inferred()
            names, nodes = DeepNames(self.project, function), own_nodes(function.node)
            returns = {names.kind(each.value) for each in nodes if isinstance(each, ast.Return)}
            yields = {names.kind(each.value) for each in nodes if isinstance(each, ast.YieldFrom)}
            result = "set" if "set" in returns else None
            if function.is_generator:
                # A generator is a flow if it delegates to an effect or a flow, or if it is written like one.
                takes_steps = yields & {"flow", "effect"} or any(map(_looks_like_a_step, nodes))
                known[function] = _Inferred(
                    of_call="flow" if takes_steps else None, of_yield_from=result
                )
            else:
                # A plain function such as `def pay(): return Compute(...)` is used like a flow: `yield from pay()`.
                returns_only_steps = returns and returns <= {"flow", "effect"}
                known[function] = _Inferred(of_call="flow" if returns_only_steps else result)
        return known[function]


@per_project
def _inferred_kinds(_project: Project) -> dict[Function, _Inferred]:
    """Return the project's cache for `DeepNames._inferred`."""
    return {}


def _looks_like_a_step(node: ast.AST) -> bool:
    """Return whether a node is typical of a flow: ``yield from x.set(...)``, or a use of a `yield from`'s result."""
    match node:
        case ast.YieldFrom(ast.Call(ast.Attribute(_, name))):
            # These methods of Raftoral's objects return effects, as in `total.set(3)` or `request.respond()`.
            return name in ("set", "update", "wait", "respond", "refuse", "signal", "cancel")
        case ast.Assign(value=ast.YieldFrom()) | ast.Return(ast.YieldFrom()):
            return True
        case _:
            return False


class Step(NamedTuple):
    """A yielded ``effect``, the ``call`` of its class, and the calls of its ``options`` by name.

    For ``Compute("pay", charge).retry(3)``, those are "Compute", the call of `Compute`, and ``{"retry": ...}``.
    """

    effect: str
    call: ast.Call
    options: dict[str, ast.Call]

    @property
    def is_tolerant(self) -> bool:
        """Whether it is a group of branches that returns their `Outcomes`, errors included, instead of their values."""
        return bool(self.options.keys() & {"tolerate", "enough"})


class Code:
    """An index of one function."""

    def __init__(self, project: Project, function: Function) -> None:
        self.function = function
        self.names = DeepNames(project, function)
        self.nodes = own_nodes(function.node)
        self.parents: dict[ast.AST, ast.AST] = {}
        self.reads: defaultdict[str, list[ast.Name]] = defaultdict(list)
        """The uses of each name, including those in inner functions."""
        for node in ast.walk(function.node):
            self.parents.update(dict.fromkeys(ast.iter_child_nodes(node), node))
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
                self.reads[node.id].append(node)
        self.bindings: dict[str, list[ast.AST]] = {
            each.arg: [each] for each in arguments_of(function.node)
        }
        """The parameters, assignments, loops and so on that bind each variable, in source order."""
        for node in self.nodes:
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                self.bindings.setdefault(node.id, []).append(self.parents[node])
            # `except ... as name` and `case ... as name` bind a variable without a `Name` node.
            elif isinstance(node, ast.ExceptHandler | ast.MatchAs) and node.name:
                self.bindings.setdefault(node.name, []).append(node)

    @staticmethod
    @per_project
    def of(project: Project, function: Function) -> Code:
        """Return the index of a function."""
        return Code(project, function)

    def owner_of(self, name: str) -> Code | None:
        """Return this function or the enclosing one that has a variable."""
        if name in self.bindings:
            return self
        outer = self.function.outer
        return None if outer is None else Code.of(self.names.project, outer).owner_of(name)

    def steps_of(self, node: ast.AST | None, depth: int = 0) -> list[Step]:
        """Return the steps whose result an expression or a binding is. Empty if it may be anything else."""
        # `sources` are the places that may give the value: a helper's `return` statements, or the bindings of a
        # variable. `code` is the function that they are in.
        code: Code | None = self
        sources: list[ast.AST] = []
        match node:
            case ast.YieldFrom(ast.Call() as call) | ast.Yield(ast.Call() as call):
                if effect := self.names.effect(call):
                    return [step_of(effect, call)]
                if step := self._group_in_variable(call):
                    return [step]
                if isinstance(helper := self.names.target(call.func), Function):
                    code = Code.of(self.names.project, helper)
                    # A helper that does not end with `return` may fall off its end and give None, so it has no known
                    # sources.
                    if isinstance(helper.node.body[-1], ast.Return):
                        sources = [each for each in code.nodes if isinstance(each, ast.Return)]
            case ast.Assign() | ast.AnnAssign() | ast.NamedExpr() | ast.Return():
                return self.steps_of(node.value, depth)
            case ast.Name(name) if code := self.owner_of(name):
                sources = code.bindings[name]
            case _:
                pass
        steps: list[Step] = []
        for source in sources:
            # After `x = yield from Compute(...)` and a later `x = 0`, `x` need not be the result of a step. So every
            # source must be one.
            if (
                code is None
                or depth > _DEPTH_MAX
                or not (found := code.steps_of(source, depth + 1))
            ):
                return []
            steps += found
        return steps

    def _group_in_variable(self, call: ast.Call) -> Step | None:
        """Return the step of ``group.tolerate(...)``, if ``group`` is assigned once, to a `Parallel` or the like."""
        options: dict[str, ast.Call] = {}
        node: ast.expr = call
        # Collect the options in `group.tolerate(1).enough(2)`, from right to left, until `node` is `group`.
        while isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            options[node.func.attr], node = node, node.func.value
        match self.bindings.get(getattr(node, "id", "")):
            case [ast.Assign(value=ast.Call() as built)]:
                effect = self.names.effect(built) or ""
                if effect not in GROUPS:
                    return None
                step = step_of(effect, built)
                return step._replace(options=step.options | options)
            case _:
                return None

    def is_tested(self, node: ast.AST) -> bool:
        """Return whether an expression's truth is tested."""
        match parent := self.parents.get(node):
            case ast.If(test) | ast.While(test) | ast.IfExp(test) | ast.Assert(test):
                return test is node
            # `not x`, `bool(x)`, and the guard in `case ... if x`.
            case ast.UnaryOp(ast.Not()) | ast.Call(ast.Name("bool")) | ast.match_case():
                return True
            case ast.BoolOp(_, values):
                # In `a or b`, the truth of `b` is tested only if that of the whole expression is.
                return node is not values[-1] or self.is_tested(parent)
            case _:
                # The filter in `[... for each in items if x]`.
                return isinstance(parent, ast.comprehension) and node in parent.ifs

    def compared_with(self, node: ast.AST) -> list[ast.expr]:
        """Return what an expression is compared with, by an operator or by `match`."""
        match self.parents.get(node):
            case ast.Compare(left, [ast.In() | ast.NotIn()], [right]):
                # `x in ("a", "b")` compares `x` with each item.
                return getattr(right, "elts", []) if left is node else []
            case ast.Compare(left, _, others):
                return [each for each in (left, *others) if each is not node]
            case ast.Match(_, cases):
                return [value for case in cases for value in _values_of(case.pattern)]
            case _:
                return []

    def library_name(self, node: ast.AST | None) -> str:
        """Return the name in `raftoral` that an expression refers to, whatever its alias; otherwise empty."""
        target = self.names.target(node) if isinstance(node, ast.Name | ast.Attribute) else None
        if isinstance(target, External) and target.dotted.startswith("raftoral."):
            return target.dotted.rpartition(".")[2]
        return ""


def _values_of(pattern: ast.pattern) -> list[ast.expr]:
    """Return the values that a pattern compares its whole subject with.

    Those are "a" and "b" in ``case "a" | "b"``, but not in ``case ["a", "b"]``, which compares the subject's items.
    """
    alternatives = pattern.patterns if isinstance(pattern, ast.MatchOr) else [pattern]
    return [
        each.value if isinstance(each, ast.MatchValue) else ast.Constant(each.value)
        for each in alternatives
        if isinstance(each, ast.MatchValue | ast.MatchSingleton)
    ]


def step_of(effect: str, call: ast.Call) -> Step:
    """Take a chain such as ``Compute(...).retry(3)`` apart."""
    # `first` is the call of the effect's class. Walk from the last option back to it.
    first, options = innermost_call(call), {}
    while (
        call is not first
        and isinstance(call.func, ast.Attribute)
        and isinstance(call.func.value, ast.Call)
    ):
        options[call.func.attr], call = call, call.func.value
    return Step(effect, call, options)


def bound_arguments(
    function: Function, args: list[ast.expr], keywords: list[ast.keyword]
) -> dict[str, ast.expr]:
    """Return the arguments of a call by the names of the function's parameters."""
    names = [each.arg for each in (*function.node.args.posonlyargs, *function.node.args.args)]
    if names[:1] in (["self"], ["cls"]):
        del names[0]
    return dict(zip(names, args, strict=False)) | {
        each.arg: each.value for each in keywords if each.arg
    }

"""Report a step or a compensation whose arguments its activity certainly does not take (RPY39).

With ``@activity def release(booking)``, this compensation lacks its argument:

    yield from Saga(Compute("room", "hotel.book").compensate(release))

A node would notice that only when the saga undoes the booking, perhaps long after the deploy, and would then park
(block) the run. So the call's syntax is bound to the function's parameters here. `Names` resolves a name in the source
to a `Function` of the project, or to something `External`.
"""

from __future__ import annotations

import ast
from inspect import Parameter, Signature
from typing import TYPE_CHECKING

from raftoral.lint.modules import Function, Variable, own_nodes
from raftoral.lint.names import External, source_text

if TYPE_CHECKING:
    from raftoral.lint.kinds import Names
    from raftoral.lint.uses import Visitor


def check_calls(names: Names, visitor: Visitor) -> None:
    """Check the calls in one function that name their activity and all their arguments."""
    for node in own_nodes(names.function.node):
        # `effect` is the kind of step that the call describes, such as "Compute"; None for an ordinary call.
        if not isinstance(node, ast.Call) or (effect := names.effect(node)) is None:
            continue
        # `parts` are the activity and its positional arguments. The first argument of `Compute` is the step's key.
        is_compensation = isinstance(node.func, ast.Attribute) and node.func.attr == "compensate"
        if is_compensation:
            parts = node.args
        # Check only the call `Compute(...)` itself, whose function is a class of Raftoral's, and so is `External`. An
        # option such as `Compute(...).retry(3)` has the same `effect`, but its arguments are not the activity's.
        elif effect == "Compute" and isinstance(names.target(node.func), External):
            parts = node.args[1:]
        else:
            continue
        keywords = [each.arg for each in node.keywords if each.arg]
        has_stars = any(isinstance(each, ast.Starred) for each in node.args)
        # With `*` or `**`, the source does not show the arguments.
        if not parts or has_stars or len(keywords) < len(node.keywords):
            continue
        callee, *arguments = parts
        activity = names.target(callee)
        # Another decorator may change the arguments.
        if not (isinstance(activity, Function) and _is_plain_activity(activity, names)):
            continue
        try:
            _signature(activity.node.args).bind(*arguments, **dict.fromkeys(keywords))
        except ValueError:
            continue  # Its parameters are invalid, which Python reports.
        except TypeError as error:
            name = source_text(names.function.module, callee)
            advice = "pass the arguments of its function"
            if is_compensation:
                advice += "; `RESULT` stands for the result of the step"
            visitor.report(
                "RPY39",
                f"the activity `{name}` does not take the arguments of this call: {error}",
                callee,
                "on a node, this parks the run",
                help=(advice,),
            )


def _is_plain_activity(function: Function, names: Names) -> bool:
    """Return whether the only decorator of a function is `activity`, or that of a registry. False for a method."""
    # `owner` is the class of a method.
    if function.owner is not None or len(function.node.decorator_list) != 1:
        return False
    (decorator,) = function.node.decorator_list
    name = decorator.func if isinstance(decorator, ast.Call) else decorator
    if isinstance(name, ast.Attribute) and name.attr == "activity":
        # `@registry.activity`: each value of that variable must come from `Registry(...)` or `Registry.of(...)`.
        # `top` resolves a name at the top level of a module. A `Variable` has the `values` that are assigned to it.
        owner = names.top(function.module, name.value)
        if isinstance(owner, Variable):
            made = [getattr(each, "func", None) for each in owner.values]
            return all(
                each and _is_ours(names.top(owner.module, each), ".Registry") for each in made
            )
    return _is_ours(names.top(function.module, name), ".activity")


def _is_ours(target: object, ending: str) -> bool:
    """Return whether a resolved name is in `raftoral` and ends in ``ending``. `Registry.of` counts as `Registry`."""
    dotted = target.dotted.removesuffix(".of") if isinstance(target, External) else ""
    return dotted.startswith("raftoral.") and dotted.endswith(ending)


def _signature(arguments: ast.arguments) -> Signature:
    """Return the signature of a definition. Its defaults are only marked as present."""
    parameters = [Parameter(each.arg, Parameter.POSITIONAL_ONLY) for each in arguments.posonlyargs]
    parameters += [Parameter(each.arg, Parameter.POSITIONAL_OR_KEYWORD) for each in arguments.args]
    for at in range(len(parameters) - len(arguments.defaults), len(parameters)):
        parameters[at] = parameters[at].replace(default=None)
    if arguments.vararg:
        parameters.append(Parameter(arguments.vararg.arg, Parameter.VAR_POSITIONAL))
    for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(
            Parameter(each.arg, Parameter.KEYWORD_ONLY, default=default or Parameter.empty)
        )
    if arguments.kwarg:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return Signature(parameters)

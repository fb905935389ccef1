"""The diagram model of a Python workflow: the statements of its function that yield, branch or exit.

A helper that is called with ``yield from`` is drawn as one step, and so is a group of branches.
"""

from __future__ import annotations

import ast
from dataclasses import replace
from typing import Final

from raftoral.deprecated import RENAMED
from raftoral.lang.graph.flow import Branch, Choice, End, Flow, Frame, Guard, Kind, Node, Step

_EFFECTS: Final[dict[str, tuple[Kind, int]]] = {
    "Compute": ("compute", 1),
    "ReceiveSignal": ("await", 0),
    "Update": ("await", 0),
    "Sleep": ("sleep", 0),
    "SleepUntil": ("sleep", 0),
    "Callback": ("callback", 0),
    "CallWorkflow": ("call", 1),
    "StartWorkflow": ("start", 1),
    "Checkpoint": ("checkpoint", 0),
    "set": ("checkpoint", 0),
    "Log": ("log", 0),
    "respond": ("answer", 0),
    "refuse": ("answer", 0),
}
"""The step kind of each effect, and the index of the argument that labels it."""
_EFFECTS.update({old: _EFFECTS[new] for old, new in RENAMED.items() if new in _EFFECTS})
_VERBS: Final[dict[str, Kind]] = {
    "signal": "send",
    "update": "send",
    "cancel": "cancel",
    "result": "await",
}
"""The step kind of each method of `RunRef`."""


def python_flow(source: str, first_line: int) -> tuple[Flow, str]:
    """Return the diagram nodes and the parameter list of the function in ``source``, or raise `SyntaxError`.

    ``first_line`` is the line of its file at which ``source`` starts.
    """
    match ast.increment_lineno(ast.parse(source), first_line - 1).body:
        case [ast.FunctionDef() as function]:
            return _block(function.body), f"({ast.unparse(function.args)})"
        case _:
            raise SyntaxError("this is not one function")


def _block(statements: list[ast.stmt]) -> Flow:
    """Return the nodes of a block, each with its source position (``place``) as ``line:0``."""
    return tuple(
        replace(node, place=node.place or f"{statement.lineno}:0")
        for statement in statements
        for node in _nodes(statement)
    )


def _nodes(statement: ast.stmt) -> Flow:
    text = ast.unparse
    match statement:
        case ast.If(test, body, otherwise):
            branches = Branch("yes", _block(body)), Branch("no", _block(otherwise))
            return *_steps(test), Choice(text(test), branches)
        case ast.Match(subject, cases):
            arms = tuple(Branch(text(each.pattern), _block(each.body)) for each in cases)
            return *_steps(subject), Choice(text(subject), arms)
        case ast.While(test, body, otherwise):
            inside = _block([ast.copy_location(ast.Expr(test), statement), *body])
            return Frame("loop", f"while {text(test)}", inside), *_block(otherwise)
        case ast.For(target, items, body, otherwise):
            loop = Frame("loop", f"for {text(target)} in {text(items)}", _block(body))
            return *_steps(items), loop, *_block(otherwise)
        case ast.Try(body, handlers, otherwise, final):
            caught = (
                Branch(text(h.type) if h.type else "any error", _block(h.body)) for h in handlers
            )
            last = [Frame("finally", "finally", _block(final))] if final else []
            return Guard(_block(body + otherwise), tuple(caught)), *last
        case ast.With(_, body):
            return _block(body)
        case ast.Return(value):
            steps = _steps(statement)
            return *steps, End(
                "return", text(value) if value else "", place=f"{statement.lineno}:0 end"
            )
        case ast.Raise(ast.Call(ast.Name("WorkflowFailed"), [error, *_]) | error):
            return (End("fail", text(error).strip("'") if error else ""),)
        case ast.Break() | ast.Continue():
            return (End("break" if isinstance(statement, ast.Break) else "continue", ""),)
        case ast.FunctionDef() | ast.ClassDef():
            return (Step("let", statement.name),)
        case _:
            return _steps(statement) or (Step("let", ""),)


def _steps(tree: ast.AST) -> Flow:
    """Return one step for each ``yield`` or ``yield from`` in ``tree``."""
    yields = (each for each in ast.walk(tree) if isinstance(each, ast.Yield | ast.YieldFrom))
    return tuple(_step(each.value) for each in yields if each.value is not None)


def _step(effect: ast.expr) -> Node:
    """Return the step for a yielded expression. Anything but a known effect is drawn as a call."""
    match effect:
        case ast.Call(ast.Attribute(ast.Call(ast.Name("RunRef"), [run]), verb), arguments) if (
            verb in _VERBS
        ):
            label = arguments[0] if arguments and _VERBS[verb] == "send" else run
            return Step(_VERBS[verb], ast.unparse(label).strip("'"))
        case ast.Call(ast.Attribute(ast.Call() as inner)):  # An option, such as `.retry(3)`.
            return _step(inner)
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), arguments) if name in _EFFECTS:
            kind, label_index = _EFFECTS[name]
            return Step(
                kind,
                ast.unparse(arguments[label_index]).strip("'")
                if label_index < len(arguments)
                else "",
            )
        case _:
            return Step("call", ast.unparse(effect))

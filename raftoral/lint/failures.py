"""Report a sentence that is passed as the name of an error (RPY26), in workflows and activities.

The first argument of `WorkflowFailed` is a name, which retry policies and filters compare. Every reader of the run sees
it, even one whose token may not read values. So the first line would show the card to all of them:

    raise WorkflowFailed(f"card {card} was declined")                    # RPY26
    raise WorkflowFailed("CardDeclined", f"card {card} was declined")

``names.target`` resolves an expression in the function to a `Builtin`, or to an `External`: a library's name, whose
``dotted`` is its full path. ``visitor`` collects the diagnostics.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint.modules import own_nodes
from raftoral.lint.names import Builtin, External

if TYPE_CHECKING:
    from raftoral.lint.names import Targets
    from raftoral.lint.uses import Visitor

_ERRORS: Final = ("WorkflowFailed", "UpdateRefused")
_SENTENCE_WORDS: Final = 3
"""A literal with at least this many words counts as a sentence."""


def check_error_names(names: Targets, visitor: Visitor) -> None:
    """Report each error that a function constructs with a message where its name belongs."""
    # `own_nodes` leaves out the bodies of inner functions and classes.
    for node in own_nodes(names.function.node):
        if not isinstance(node, ast.Call) or not _is_error(node.func, names):
            continue
        for name in (*node.args[:1], *(each.value for each in node.keywords if each.arg == "name")):
            if _is_message(name, names):
                visitor.report(
                    "RPY26",
                    "the first argument is the error's name, not its message",
                    name,
                    "visible to every reader, even without the `values` scope",
                    help=('pass a constant name first: `WorkflowFailed("CardDeclined", message)`',),
                )


def _is_error(node: ast.expr, names: Targets) -> bool:
    """Return whether an expression names one of Raftoral's `_ERRORS`."""
    # Rule out `x.other` without resolving it. A bare name must be resolved, since an import may have renamed the class.
    if getattr(node, "attr", None) not in (None, *_ERRORS):
        return False
    found = names.target(node)
    path = found.dotted.split(".") if isinstance(found, External) else [""]
    return path[0] == "raftoral" and path[-1] in _ERRORS


def _is_message(node: ast.expr, names: Targets) -> bool:
    """Return whether an expression is a sentence, a formatted string, or ``str()`` of a caught exception."""
    match node:
        case ast.Constant(str(text)):
            return len(text.split()) >= _SENTENCE_WORDS
        case ast.JoinedStr() | ast.BinOp() | ast.Call(ast.Attribute(_, "format")):
            # `f"Card{kind}"` may be a name. A space in the fixed text makes it a sentence.
            texts = (each.value for each in ast.walk(node) if isinstance(each, ast.Constant))
            return any(isinstance(text, str) and " " in text for text in texts)
        case ast.Call(func, [ast.Name(name)]):
            # Collect the names that the function's handlers bind, such as `error` in `except ... as error`.
            caught = (getattr(each, "name", None) for each in own_nodes(names.function.node))
            return names.target(func) in (Builtin("str"), Builtin("repr")) and name in caught
        case _:
            return False

"""Recognize the uses of structlog and loguru that only write a line, and so cannot change a run.

The lint refuses libraries that it does not know to be deterministic, and module variables that are not constants. That
would refuse ``log.info("paid")`` after ``log = structlog.get_logger()``. `raftoral.lint.uses` accepts such a name if
the function only gets the logger, binds it and logs. With any other attribute, a value could flow from the logger into
the run.

``names.target`` resolves an expression to a module `Variable` of the project, or to an `External`: a library's dotted
name.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint.modules import Variable
from raftoral.lint.names import External

if TYPE_CHECKING:
    from raftoral.lint.kinds import Names

_FACTORIES: Final = ("structlog.get_logger", "structlog.getLogger", "structlog.stdlib.get_logger")
_METHODS: Final = (
    *("bind", "log", "trace", "debug", "info", "success"),
    *("warn", "warning", "error", "exception", "critical", "fatal"),
)


def only_logs(name: ast.expr, names: Names) -> bool:
    """Return whether a name in a function is used only to get a logger, bind it, or log at a level."""
    nodes = [*ast.walk(names.function.node)]
    for call in (each for each in nodes if isinstance(each, ast.Call)):
        # The name is called, as in `get_logger()`, or is the object of a method, as in `log.info(...)`.
        if name in (call.func, getattr(call.func, "value", None)):
            return _is_logging(call, names) and not _has_other_use(call, nodes)
    return False


def _is_logging(node: ast.expr, names: Names, seen: tuple[Variable, ...] = ()) -> bool:
    """Return whether an expression is a logger, or a call of one of its accepted methods."""
    match node, names.target(node.func if isinstance(node, ast.Call) else node):
        case ast.Call(), External(dotted) if dotted in _FACTORIES:
            return True
        case ast.Call(ast.Attribute(logger, method)), _:
            return method in _METHODS and _is_logging(logger, names, seen)
        case _, External("loguru.logger"):
            return True
        # A module variable that is assigned once and never modified. `seen` ends a cycle of such variables.
        case _, Variable(values=[ast.expr() as value], changed=None) as found if found not in seen:
            # Judge the assigned value, with its names resolved at the top level of the variable's module.
            return _is_logging(value, names.at_top(names.project, found.module), (*seen, found))
        case _:
            return False


def _has_other_use(logger: ast.Call, nodes: list[ast.AST]) -> bool:
    """Return whether a function uses another attribute of a logger, also after `bind` or through a variable."""
    # The source texts that stand for the logger. `a = logger` adds "a", and `a.bind(x=1)` adds that call.
    aliases = [ast.unparse(logger)]
    for alias in aliases:  # The list grows during iteration.
        for node in nodes:
            match node:
                case ast.Attribute(value, name) if name not in _METHODS:
                    if ast.unparse(value) == alias:
                        return True
                case (
                    ast.Assign([result], value)
                    | ast.AnnAssign(result, _, ast.expr() as value)
                    | (ast.Call(ast.Attribute(value, "bind")) as result)
                ) if ast.unparse(value) == alias and ast.unparse(result) not in aliases:
                    aliases.append(ast.unparse(result))
                case _:
                    pass
    return False

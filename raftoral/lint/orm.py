"""Recognize uses of Django's ORM that name nothing in `django`: a project's models, and `raftoral.django`.

``Ticket.objects.count()`` in a workflow would query the database in each replay. The lint's table of forbidden names
misses it, because `Ticket` is a class of the project. So this module follows the class's bases, and
`raftoral.lint.traps` reports the use (RPY32).

`Names` resolves an expression to a `Class` of the project, or to an `External`: a library's name, whose ``dotted`` is
its full path. ``names.target`` does so inside the function, and ``names.top`` at the top level of a module.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Final

from raftoral.lint import rules
from raftoral.lint.modules import Class
from raftoral.lint.names import External

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.kinds import Names

_STARTS: Final = re.compile(
    r"raftoral\.django\.(\w+\.)?(start_in_transaction|signal_in_transaction|start_on_commit|node\.\w+)"
)
_MEMBERS: Final = frozenset({"objects", "_default_manager", "save", "delete", "refresh_from_db"})
_MANAGER: Final = re.compile(r"Manager\b|as_manager")


def calls_the_node(node: ast.expr, names: Names) -> bool:
    """Return whether an expression names a function of `raftoral.django` that starts or controls runs."""
    target = names.target(node)
    return isinstance(target, External) and _STARTS.fullmatch(target.dotted) is not None


def uses_the_database(node: ast.Attribute, names: Names) -> bool:
    """Return whether an expression is a model's manager, or a method that reads or writes its row."""
    # The class itself, as in `Ticket.objects`, or the inferred class of an instance, as in `ticket.save`.
    model = names.target(node.value) or names.kind(node.value)
    if not isinstance(model, Class):
        return False
    lineage = [*_lineage(model, names)]
    bases = [each.dotted for each in lineage if isinstance(each, External)]
    if not any(each.startswith("django.") for each in bases):
        # The base model may come from a third-party app. So `.objects` still counts if a base is from a library that
        # the lint does not know to be pure.
        # `rule_of` returns None for a pure library, and otherwise the rule that refuses it.
        return node.attr == "objects" and any(map(rules.rule_of, bases))
    return node.attr in _MEMBERS or any(
        _declares_manager(each, node.attr) for each in lineage if isinstance(each, Class)
    )


def _lineage(kind: Class, names: Names, depth: int = 0) -> Iterator[Class | External]:
    """Yield a class and its bases, up to those outside the project. ``depth`` ends a cycle of bases."""
    yield kind
    for base in kind.node.bases:
        target = names.top(kind.module, base)
        if isinstance(target, External):
            yield target
        elif isinstance(target, Class) and depth < 20:
            yield from _lineage(target, names, depth + 1)


def _declares_manager(model: Class, name: str) -> bool:
    """Return whether a model assigns a manager to ``name``, as in ``active = ActiveManager()``."""
    for statement in model.node.body:
        match statement:
            case ast.Assign([ast.Name(each)], ast.Call(callee)) if each == name:
                return _MANAGER.search(ast.unparse(callee)) is not None
            case _:
                pass
    return False

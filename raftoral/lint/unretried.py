"""Finds the activities that declare nothing about another attempt, so that any outage holds their steps.

Suppose that a plain ``@activity def charge(...)`` times out. Raftoral cannot know whether a second attempt would charge
twice, so the step is *held*: it waits until an operator decides. `raftoral.lint.check` collects the names of such
activities.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING

from raftoral.lint.uses import role_decorator

if TYPE_CHECKING:
    from raftoral.lint.kinds import Names
    from raftoral.lint.modules import Function


def is_unretried(function: Function, names: Names) -> bool:
    """Return whether a function is an activity that states neither ``retry``, ``idempotent`` nor a transaction."""
    # `role` is "activity" or "workflow", if the function has such a decorator. `names` resolves its imports.
    role, decorator = role_decorator(function, names) or ("", None)
    if role != "activity":
        return False
    keywords = {each.arg for each in decorator.keywords} if isinstance(decorator, ast.Call) else ()
    is_stated = not {"retry", "idempotent", None}.isdisjoint(keywords)  # None is `**options`.
    # A transactional activity writes to the application's database in a transaction, and has its own decorator.
    decorators = map(ast.unparse, function.node.decorator_list)
    return not (is_stated or any("transactional" in each for each in decorators))

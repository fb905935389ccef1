"""The function that stands for a task in hashes: the activity's parameters and types, without its body.

A *task* is a workflow that Raftoral generates to run one activity, such as ``send_mail.task``. Its source is in no
file, so the lint cannot read it there. This module gives the generated function the activity's module and annotations,
so that the types of its parameters resolve. The activity's body is left out: like that of any activity, it is never
replayed.
"""

from __future__ import annotations

import ast
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftoral.lint.modules import Function


def task_function(activity: Function, source: str) -> Function:
    """Return the generated function in ``source``, as if it stood in the activity's place with its annotations."""
    node = ast.parse(source).body[0]
    assert isinstance(node, ast.FunctionDef)
    declared = {
        each.arg: each for each in ast.walk(activity.node.args) if isinstance(each, ast.arg)
    }
    node.args.args = [copy(declared.get(each.arg, each)) for each in node.args.args]
    node.returns = activity.node.returns
    # Its only local names are its parameters. None marks each as a plain variable.
    names = dict.fromkeys(each.arg for each in node.args.args)
    # `Function` is the lint's record of a function: its module, its syntax tree (`node`) and its local `names`.
    return replace(activity, node=node, names={**names}, is_generator=True)

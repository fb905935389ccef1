"""Finds the generator functions, activities and workflows that a Python workflow calls by name, for its diagram.

The source ``yield from billing.refund(order)`` shows only a name. To draw the steps of `refund` inside the workflow's
diagram, that name is looked up in the globals of the calling function. Only the application's own generator functions
are drawn so, and not those of Raftoral or of other libraries.
"""

from __future__ import annotations

import inspect
import textwrap
from functools import partial, reduce
from pathlib import Path
from types import FunctionType
from typing import Any, cast

from raftoral.introspection import is_instance, proxied, read_global, read_member, stored_attribute
from raftoral.lang.graph.python import Function
from raftoral.replay.effects import Activity, Workflow
from raftoral.replay.errors.frames import is_installed_with, is_library


def find_helper(caller: Any, name: str) -> Function | None:
    """Return the application's generator function that has a dotted ``name`` in the module of ``caller``."""
    found = proxied(_look_up(caller, name))
    if (
        # It is neither a function nor a wrapper of one. `stored_attribute` runs none of the application's code.
        stored_attribute(found, "__code__") is None
        and stored_attribute(found, "__wrapped__") is None
    ):
        return None
    try:
        function = inspect.unwrap(cast("Any", found))
        if not (inspect.isgeneratorfunction(function) and _is_own(function, caller)):
            return None
        lines, first_line = inspect.getsourcelines(function)
    except OSError:
        return None
    source = textwrap.dedent("".join(lines))
    # The diagram resolves the names in this helper's own source with these.
    lookups = partial(find_helper, function), partial(step_name, function)
    return Function(function.__code__.co_filename, first_line, source, *lookups)


def step_name(caller: Any, name: str) -> str:
    """Return the name of the activity or workflow that has a dotted ``name`` in the module of ``caller``."""
    found = _look_up(caller, name)
    if is_instance(found, Activity) or is_instance(found, Workflow):
        return found.name
    return found.__qualname__ if type(proxied(found)) is FunctionType else name


def _look_up(caller: Any, name: str) -> Any:
    """Return the object that a dotted name denotes among the globals of ``caller``; None if it is unknown."""
    first, *attributes = name.split(".")
    # A local variable hides the global of that name, and has no value here.
    if first not in caller.__code__.co_varnames:
        return reduce(read_member, attributes, read_global(caller.__globals__, first))
    return None


def file_label(file: str, workflow_file: str) -> str:
    """Return the name of a file for display, with its folder if that is not the workflow's."""
    path = Path(file)
    return (
        path.name
        if path.parent == Path(workflow_file).parent
        else f"{path.parent.name}/{path.name}"
    )


def _is_own(function: Any, caller: Any) -> bool:
    """Return whether a function belongs to the application of ``caller``, even if that is installed as a package."""
    package, own = (each.__module__.partition(".")[0] for each in (function, caller))
    file = function.__code__.co_filename
    return package != "raftoral" and (
        package == own or not is_library(package, file) or is_installed_with(own, file)
    )

"""Records which arguments of a run equal their defaults, so that a release from before those parameters can run it.

Version 2 of `order` adds the parameter ``fee=0``. An input is stored with its defaults filled in, so that a run keeps
them when a default changes. Then the release is rolled back, and a run is moved to version 1, which has no ``fee``. It
would refuse that input, although the caller never passed a fee.

So the stored input gets a *tag*, a mark beside its data, such as ``$defaults:2:fee,note``. It names those arguments,
and the ``version`` of the function that wrote it. Code of a lower version that lacks such a parameter just does not
have it yet, and ignores the argument. If code of that version or a later one lacks the parameter, it was removed or
renamed, and the input is still refused.

``rules`` belong to the release that started the run: ``rules.hints`` reads annotations, and ``rules.values`` converts
values to their stored form.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import RaftoralError
from raftoral.values.tagged import DEFAULTS, is_equivalent, outer_tag

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from raftoral.replay.effects import Workflow
    from raftoral.replay.rules import Rules
    from raftoral.values import Value


def defaults_tag(
    workflow: Workflow[Any, Any], stored: Mapping[str, Any], passed: Container[str], rules: Rules
) -> str:
    """Return the tag for a ``stored`` input, or "" if it needs none. ``passed`` names the caller's arguments."""
    # A registry has a copy of a function for each version that it serves. `declared` is the original.
    version = workflow.declared.version
    # No code is older than version 1. And the runs of early releases, for which `is_exact` is false, store no tags.
    if version == 1 or not rules.values.is_exact:
        return ""
    names = [
        name
        for name, value in stored.items()
        if name not in passed or _is_default(workflow, name, value, rules)
    ]
    return f"{DEFAULTS}{version}:{','.join(names)}" if names else ""


def _is_default(workflow: Workflow[Any, Any], name: str, stored: Value, rules: Rules) -> bool:
    """Return whether the ``stored`` argument ``name`` equals the stored form of its parameter's default."""
    parameter = workflow.signature.parameters[name]
    if parameter.default is parameter.empty:
        return False
    kind = rules.hints.of(workflow.function).get(name, Any)
    try:
        default = rules.values.encode_as(parameter.default, kind, f"input.{name}")
    except RaftoralError:  # A default that is never used need not be storable.
        return False
    return type(stored) is type(default) and is_equivalent(stored, default)


def without_later_defaults(workflow: Workflow[Any, Any], stored: Value) -> Value:
    """Return a stored input without the defaults of parameters that a later version of ``workflow`` has added."""
    # Only an input with the tag can have such defaults.
    if not isinstance(stored, dict) or not (tag := outer_tag(stored)).startswith(DEFAULTS):
        return stored
    version, _, names = tag.removeprefix(DEFAULTS).partition(":")
    if not version.isdecimal() or int(version) <= workflow.declared.version:
        return stored
    added = {*names.split(",")} - workflow.signature.parameters.keys()
    return {name: value for name, value in stored.items() if name not in added}

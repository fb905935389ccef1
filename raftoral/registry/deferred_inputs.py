"""The input of a message with start, which is validated for one version and may start a generation of another.

Validation fills in defaults. The start records their names, so that the other version can supply its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from raftoral import lang
from raftoral.convert import PLAIN_VALUES
from raftoral.registry.defaults import defaults_tag
from raftoral.registry.definition import Interface
from raftoral.registry.python import passed_names
from raftoral.replay.rules import rules_of
from raftoral.tagged import tagged

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.effects import Workflow
    from raftoral.replay.history import RunStarted
    from raftoral.replay.rules import Rules
    from raftoral.values import Value


def default_names(loader: Loader, code: Definition, given: object, stored: Any) -> list[Any]:
    """Return the parameters that the validation of ``given`` has added to its ``stored`` form."""
    if code.kind == "rwf":
        passed = _names(lang.compile.input_names(code.ir), PLAIN_VALUES.encode(given) or ())
    elif (workflow := loader.local_workflow(code.name, code.version)) is not None:
        passed = passed_names(workflow, given)
    else:
        passed = _names(Interface.of(code).parameters, given)
    return sorted(stored.keys() - passed)


def _names(parameters: Collection[str], given: object) -> list[str]:
    if isinstance(given, dict):
        return [*given]
    return [*parameters][: len(given) if isinstance(given, (list, tuple)) else 1]


def with_defaults_of(
    loader: Loader, code: Definition, started: RunStarted, defaults: Collection[str]
) -> Value:
    """Return a stored input in which the defaults of ``code`` replace the parameters named in ``defaults``.

    A parameter that ``code`` requires keeps its value. Raises `InvalidInput` if a default cannot be stored.
    """
    stored, rules = cast("dict[str, Value]", started.input), rules_of(started.rules)
    passed = {name: value for name, value in stored.items() if name not in defaults}
    workflow = None if code.kind == "rwf" else loader.local_workflow(code.name, code.version)
    if workflow is None:
        names, own = lang.compile.input_names(code.ir), lang.compile.input_defaults(code.ir)
    else:
        names, own = (*workflow.signature.parameters,), _python_defaults(workflow, passed, rules)
    new = {name: stored[name] for name in names if name in stored} | own | passed
    if workflow and workflow.since and (tag := defaults_tag(workflow, new, passed, rules)):
        return cast("Value", tagged(tag, dict(sorted(new.items()))))
    return new


def _python_defaults(
    workflow: Workflow[Any, Any], passed: Collection[str], rules: Rules
) -> dict[str, Value]:
    """Return the stored defaults of the parameters that are not ``passed``."""
    kinds = rules.hints.of(workflow.function)
    return {
        name: rules.values.encode_as(
            parameter.default,
            rules.hints.to_store(workflow.function, name, kinds.get(name, Any)),
            f"input.{name}",
        )
        for name, parameter in workflow.signature.parameters.items()
        if name not in passed and parameter.default is not parameter.empty
    }

"""The signals and updates of a workflow as its senders see them, from its body or its contract.

To check ``send total = counter("c").add(3)``, the checker needs the parameters and the result of `add`. If `counter`
has a body, they come from its ``update add(...)``. A *contract* declares a workflow without a body, and lists its
messages after `takes`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.definitions import Field
from raftoral.lang.diagnostics import Label
from raftoral.lang.types import NOTHING, RecordType

if TYPE_CHECKING:
    from raftoral.lang.definitions import Child, Definitions
    from raftoral.lang.types import Type


@dataclass(frozen=True, slots=True)
class Message:
    """A signal or an update, as ``verb`` says. If it ``is_bare``, its payload is its only parameter, not a map."""

    name: ast.Ident
    verb: str
    params: dict[str, Field]
    result: Type
    is_bare: bool


def messages_of(workflow: Child) -> dict[str, Message]:
    """Return a workflow's messages by name. Errors are reported in the file that declares it.

    They are resolved on first use, because the body of an imported workflow is otherwise not checked.
    """
    definition, origin = workflow.definition, workflow.origin
    if definition.span in origin.messages:
        return origin.messages[definition.span]
    messages = origin.messages[definition.span] = {}
    block = definition.block or definition.takes
    for each in block.statements if block else ():
        if not isinstance(each, ast.SignalDef | ast.UpdateDef):
            continue
        message = _resolve(each, origin)
        first = messages.setdefault(each.name.text, message)
        if first is not message:
            origin.diagnostics.error(
                "RWF0120",
                f"{message.verb} `{each.name.text}` is declared twice",
                each.name.span,
                "declared again here",
                labels=(Label(first.name.span, "first declared here"),),
            )
    return messages


def _resolve(declared: ast.SignalDef | ast.UpdateDef, origin: Definitions) -> Message:
    verb = "signal" if isinstance(declared, ast.SignalDef) else "update"
    result: Type = NOTHING
    if isinstance(declared, ast.UpdateDef) and declared.result is not None:
        result = origin.type_of(declared.result)
    if declared.record is None:
        return Message(declared.name, verb, origin.fields(declared.params), result, is_bare=False)
    kind = origin.type_of(declared.record)
    if isinstance(kind, RecordType) and (record := origin.known.records.get(kind.name)):
        return Message(declared.name, verb, record.fields, result, is_bare=False)
    only_param = Field(ast.Ident(declared.record.span, "value"), kind, default=None, origin=origin)
    return Message(declared.name, verb, {"value": only_param}, result, is_bare=True)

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
    """A signal or an update, as ``verb`` says. A signal has no response, so its ``result`` is `NOTHING`.

    There are three ways to declare its parameters:

        signal note(text: string)   by name         the payload is a map, {"text": "hi"}
        signal note: Note           by a record     the payload is a map of the fields of `Note`
        signal note: string         by other type   the payload is just "hi", and the message ``is_bare``
    """

    name: ast.Ident
    verb: str
    params: dict[str, Field]
    result: Type
    is_bare: bool


def messages_of(workflow: Child) -> dict[str, Message]:
    """Return a workflow's messages by name. Errors are reported in the file that declares it.

    They are resolved on first use, because the body of an imported workflow is otherwise not checked.
    """
    # A `Child` is the signature of any workflow that others can call. Its `definition` is its syntax tree. Its `origin`
    # holds the names that the declaring file defines, and caches this function's results by position in that file.
    definition, origin = workflow.definition, workflow.origin
    if definition.span in origin.messages:
        return origin.messages[definition.span]
    messages = origin.messages[definition.span] = {}
    # A workflow has a body (`block`). A contract has a `takes` block instead, or neither.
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
    """Look up the types of a declaration in its file, ``origin``. `Message` shows the three forms."""
    verb = "signal" if isinstance(declared, ast.SignalDef) else "update"
    result: Type = NOTHING
    if isinstance(declared, ast.UpdateDef) and declared.result is not None:
        result = origin.type_of(declared.result)
    # By name. Otherwise `record` is the type after the colon, which need not be a record type.
    if declared.record is None:
        return Message(declared.name, verb, origin.fields(declared.params), result, is_bare=False)
    kind = origin.type_of(declared.record)
    # By a record: its fields are the parameters.
    if isinstance(kind, RecordType) and (record := origin.known.records.get(kind.name)):
        return Message(declared.name, verb, record.fields, result, is_bare=False)
    # By another type: senders pass one argument, which gets the name "value".
    only_param = Field(ast.Ident(declared.record.span, "value"), kind, default=None, origin=origin)
    return Message(declared.name, verb, {"value": only_param}, result, is_bare=True)

"""Signature help: finds the call around an offset, and the parameter that is being typed.

It serves editors of `.rwf`, Raftoral's workflow language. With the cursor after ``charge(order, ``, the editor shows
the header of `charge`, and highlights its second parameter. Finding the call uses only words and brackets, because an
unfinished call does not parse. The definitions come from a `Document`, whose ``index`` lists a file's symbols.

A file may define several versions of a workflow, as in ``workflow order version 2``. A *signal* and an *update* are
messages to a running workflow, and have parameters too.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.lang import ast
from raftoral.lang.source import code_only

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.editor.completion import Document

# These patterns match text whose strings and comments are blanked out. Above each is an example of what it matches.
#
# `mail.send` or `order version 2`, before a parenthesis
_CALLEE: Final = re.compile(r"([A-Za-z_][\w.]*)(?:\s+version\s+(\d+))?\s*\Z")
# `fn `, before the name in a definition
_DEFINED: Final = re.compile(r"\b(?:fn|activity|workflow)\s+\Z")
# `at 2h signal `, in a test
_SENT: Final = re.compile(r"\bat\b[^\n{}]*\b(?:signal|update)\s+\Z")
# `test "title" for order version 2`
_TESTED: Final = re.compile(r"\btest\s+for\s+([\w.]+)(?:\s+version\s+(\d+))?")
# `workflow order version 2`
_WORKFLOW: Final = re.compile(r"\bworkflow\s+([\w.]+)(?:\s+version\s+(\d+))?")
# `amount:`, at the start of an argument
_NAMED: Final = re.compile(r"\s*(\w+)\s*:")
# `send total = counter version 2`
_TARGET: Final = re.compile(r"\bsend\s+(?:\w+\s*(?::[^=\n]*)?=\s*)?([\w.]+)(?:\s+version\s+(\d+))?")
# `send total = ` or `await `, before the workflow of another run
_BEFORE_OTHER_RUN: Final = re.compile(r"\b(?:send\s+(?:\w+\s*=\s*)?|await\s+)\Z")


class Signature(NamedTuple):
    """A signature: its header, its parameters as written, the index of the active one, and its doc comment."""

    label: str
    parameters: tuple[str, ...]
    active: int
    about: str


def signatures(text: str, offset: int, known: Document) -> list[Signature]:
    """Return the signatures of the call around ``offset``, one per version, or [] outside a call.

    Definitions come from ``known``, the last version of the document that parsed.
    """
    # `code_only` blanks out strings and comments, so that their brackets and commas do not count.
    masked = code_only(text)[:offset]
    open_call = _find_open_call(masked)
    if open_call is None or known.index is None:
        return []
    start, arguments = open_call
    return [
        Signature(
            label,
            tuple(known.text(param.span) for param in params),
            _active_parameter(arguments, [param.name.text for param in params]),
            about,
        )
        for label, params, about in _callee_signatures(masked[:start], known)
    ]


def _find_open_call(masked: str) -> tuple[int, list[str]] | None:
    """Return the offset of the innermost unclosed parenthesis, and the arguments after it.

    For ``f(a, g(b), c``, those are 1 and ``["a", " g(b)", " c"]``.
    """
    # Read backwards. ``closed`` counts the closing brackets that still lack their opening ones.
    closed = 0
    commas: list[int] = []  # The offsets of the commas between the arguments, the last one first.
    for position in range(len(masked) - 1, -1, -1):
        match masked[position]:
            case ")" | "]" | "}":
                closed += 1
            case "(" | "[" | "{" if closed:
                closed -= 1
            case "(":
                bounds = [position, *reversed(commas), len(masked)]
                return position, [masked[start + 1 : end] for start, end in pairwise(bounds)]
            case "[" | "{":
                # An unclosed list or map, as in `f([a, b`. The commas after it separate its items, not arguments.
                commas.clear()
            case "," if not closed:
                commas.append(position)
            case _:
                pass
    return None


def _active_parameter(arguments: Sequence[str], names: Sequence[str]) -> int:
    """Return the index of the last argument's parameter, or the parameter count if its name is unknown."""
    named = _NAMED.match(arguments[-1])
    if named is None:
        return len(arguments) - 1
    name = named[1]
    return names.index(name) if name in names else len(names)


def _callee_signatures(
    before: str, known: Document
) -> Iterator[tuple[str, Sequence[ast.Param], str]]:
    """Yield the header, parameters and doc comment of each callee that the text before a parenthesis names."""
    callee = _CALLEE.search(before)
    # In `fn total(`, the parenthesis opens a definition, and not a call.
    if callee is None or _DEFINED.search(before, 0, callee.start()):
        return
    name, version = callee.groups()
    before_name = before[: callee.start()]
    # In the first three cases, the word is a keyword whose arguments are the input of a workflow. That workflow is
    # named earlier in the text, so the last match is the nearest.
    if name == "given" and (tests := _TESTED.findall(before)):
        # `test "title" for order { given (` starts the tested workflow.
        name, version = tests[-1]
    elif name == "with" and (around := _WORKFLOW.findall(before)):
        # `restart with (` starts the enclosing workflow anew.
        name, version = around[-1]
    elif (
        name == "start"
        and before_name.rstrip().endswith("with")
        and (sent := _TARGET.findall(before_name))
    ):
        # `send counter(id).add(1) with start (` starts the target, if it is not running.
        name, version = sent[-1]
    elif _BEFORE_OTHER_RUN.search(before_name):
        # In `send counter(` or `await counter(`, the argument is a run's id, not the workflow's input.
        return
    elif _SENT.search(before_name) or before_name.endswith(")."):
        # A message, which a test sends as `at 2h signal approve(`, and a workflow as `send counter(id).add(`.
        yield from _message_signatures(name, known)
        return
    assert known.index is not None
    # An imported callee, such as `shop.total`, or the case of an imported enum, such as `shop.Status.Lost`. `qualified`
    # has `shop.total` and `shop.Status`, and `home` returns the document that defines them.
    without_case, _, _case = name.rpartition(".")
    _import_name, _, name_in_its_file = name.partition(".")
    for (_kind, imported_name), symbol in known.index.qualified.items():
        if imported_name in (name, without_case):
            yield from _signatures_of(name_in_its_file, version, known.home(symbol))
            return
    yield from _signatures_of(name, version, known)


def _signatures_of(
    name: str, version: str, known: Document
) -> Iterator[tuple[str, Sequence[ast.Param], str]]:
    """Yield the signatures of the definitions with this name in one file."""
    assert known.index is not None
    for symbol in known.index.symbols:
        node: Any = symbol.node
        match symbol.kind:
            case "workflow" if symbol.name == name:
                yield from _workflow_signatures(name, version, known)
            case "function" | "activity" if symbol.name == name:
                yield known.signature(symbol), node.params, known.doc(symbol)
            # A record, an error or the case of an enum is built like a call, with its fields as the parameters.
            case "record" | "error" if symbol.name == name:
                yield known.signature(symbol), node.fields, known.doc(symbol)
            case "enum" if name.startswith(f"{symbol.name}."):
                for case in node.cases:
                    if f"{symbol.name}.{case.name.text}" == name:
                        yield (
                            f"{symbol.name}.{known.text(case.span)}",
                            case.fields,
                            known.doc(symbol),
                        )
            case _:
                pass


def _workflow_signatures(
    name: str, version: str, known: Document
) -> Iterator[tuple[str, Sequence[ast.Param], str]]:
    """Yield the signature of one version of a workflow, or of all versions if ``version`` is empty."""
    file = known.read.file
    for item in () if file is None else file.items:
        if not isinstance(item, ast.WorkflowDef) or item.name.text != name:
            continue
        if not version or item.version == int(version):
            yield known.head(item), item.params, ""


def _message_signatures(
    name: str, known: Document
) -> Iterator[tuple[str, Sequence[ast.Param], str]]:
    """Yield the signature of each signal or update called ``name``."""
    assert known.index is not None
    for symbol in (*known.index.symbols, *known.index.imported):
        if symbol.kind in ("signal", "update") and symbol.name == name:
            home = known.home(symbol)
            yield home.signature(symbol), symbol.node.params, home.doc(symbol)

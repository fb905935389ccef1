"""Terminal-independent tab completion for the debugger's prompt.

The user types ``goto ch`` and presses Tab. The usage string of ``goto`` has the placeholder KEY, so the names of the
run's steps are candidates, and ``charge`` is offered. Each placeholder selects its own candidates:

    EXPR             variables, fields and values
    FILE             files
    KEY, ACTIVITY    steps and functions
    MARK             the positions that the user has named
    BRANCH           the run's concurrent branches

They come from the `Session`, the debugger's state. ``session.run`` is the open run. ``session.trace`` has its *stops*,
the points at which the debugger can pause, with the variables at each. ``session.draft`` is the source file being
edited, and a ``code`` is one workflow in Python or in the `.rwf` language. A ``wait`` is a step that a run waits for.

Three commands take a call, as in ``signal approve(by="ann")``: `new` starts a run, and `signal` and `update` send it a
message. Their names and fields are completed too. Finally, `is_complete` tells the prompt whether the input goes on.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import RaftoralError
from raftoral.replay.waits import SignalWait, UpdateWait
from raftoral_repl.breakpoints import known_locations
from raftoral_repl.commands import find_commands
from raftoral_repl.commands.table import COMMANDS
from raftoral_repl.hints import pending_steps

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral_repl.session import Session

_SUGGESTIONS_MAX: Final = 200
_PREVIEW_WIDTH: Final = 40
"""How many characters of a field's value are shown beside its name."""

_STARTS_EXPRESSION: Final = re.compile(r"\b(if|returns|fails) |[=(]")
"""What precedes an expression among a command's arguments, as in ``break charge if total > 5``."""
_KEYWORD: Final = re.compile(r"(?<![\w-])[a-z]{2,}\b(?!:)")
"""A lowercase word of a usage string, such as ``start``, but no ``--option`` and no prefix such as ``event:``."""
_FIELD_BEING_TYPED: Final = re.compile(r"(?:^|,)\s*(\w*)$")
"""The start of a field's name at the end of some arguments: ``no`` in ``by="ann", no``."""
_OUTSIDE_OPERAND: Final = re.compile(r"""[^\w.\[\]"'-]""")
"""A character that separates operands such as ``order.items[0]``, ``"paid"`` and ``-1``."""
_COMPARED_NAME: Final = re.compile(r"(\w+)\s*[=!]=\s*$")
"""The name before a final ``==`` or ``!=``."""
_STRING_OR_COMMENT: Final = re.compile(r""""(\\.|[^"\\])*"|'(\\.|[^'\\])*'|(^|\s)#.*""")


class Suggestion(NamedTuple):
    """A completion: ``text`` replaces the last ``replaces`` characters of the input."""

    text: str
    replaces: int
    description: str


def suggest(session: Session, text: str) -> list[Suggestion]:
    """Return the completions for the input up to the cursor, best first."""
    suggestions: dict[str, Suggestion] = {}
    # Half-typed input is often invalid, and no run may be open. Keep what was found until then.
    with suppress(RaftoralError, OSError, ValueError):
        for prefix, word, description in _candidates(session, text.lstrip()):
            if word.startswith(prefix):
                suggestions.setdefault(word, Suggestion(word, len(prefix), description))
    return [*suggestions.values()][:_SUGGESTIONS_MAX]


def _candidates(session: Session, text: str) -> Iterator[tuple[str, str, str]]:
    """Yield (typed prefix, candidate, description) for the input. The caller filters by prefix."""
    first, space, rest = text.partition(" ")
    # `usage` says what may follow, as in `[KEY]`. The first word may abbreviate a command. If it is still being typed,
    # or does not select exactly one command, the input may be a bare expression such as `order.total`.
    matches = find_commands(first) if space else []
    usage = matches[0].usage if len(matches) == 1 else "EXPR"
    # Offer the commands' names for the first word, and for the argument of `help`, whose usage has COMMAND.
    if not space or "COMMAND" in usage:
        yield from ((rest if space else first, name, each.help) for name, each in COMMANDS.items())
    if first in ("new", "signal", "update") and space:
        yield from _call_candidates(session, first, rest)
    if usage.strip("[]") == "EXPR" or _STARTS_EXPRESSION.search(rest):
        yield from _expression_candidates(session, text)
    else:
        yield from _argument_candidates(session, text, usage)


def _argument_candidates(session: Session, text: str, usage: str) -> Iterator[tuple[str, str, str]]:
    """Yield the files and words that may complete the last argument of a command with that ``usage``."""
    first, space, rest = text.partition(" ")
    prefix = rest.rpartition(" ")[2]
    # `new` takes a file only in the form `new NAME @FILE.json`.
    if first == "new" and space:
        prefix = prefix.removeprefix("@")
        if " @" not in rest:
            return
    # The optional file of a breakpoint's `[FILE:]LINE` is not completed.
    if "FILE" in usage.replace("[FILE:]", ""):
        # For `runs/ord`, list the folder `runs/`. Without a slash, that is the current directory.
        folder = prefix[: prefix.rfind("/") + 1]
        yield from (
            (prefix, folder + each.name + ("/" if each.is_dir() else ""), "")
            for each in sorted(Path(folder).iterdir())
        )
    yield from ((prefix, word, "") for word in _argument_words(session, first, rest, usage) if word)


def _argument_words(session: Session, first: str, rest: str, usage: str) -> list[str]:
    """Return the words that may follow the command ``first``: its keywords, and the names that ``usage`` takes."""
    words = _KEYWORD.findall(usage)
    # Steps and functions are offered only as the first argument.
    if " " not in rest and re.search("KEY|ACTIVITY", usage):
        trace, steps = session.trace, [*pending_steps(session.run.root)]
        pending = [*(each.wait.path for each in steps), *(each.name for each in steps)]
        # Best first: the pending steps, the steps and activities in the history, the keywords, and then whatever the
        # code can call.
        words = [*pending, *known_locations(trace), *words, *trace.code.callables()]
    # A mark is written with a leading apostrophe, as in `goto 'before`.
    if "MARK" in usage:
        words += [f"'{name}" for name in session.run.marks]
    if "BRANCH" in usage:
        words += [session.trace.stops[at].frame.name for at in session.frames()]
    # These commands take the name of a history: the recorded one, or a copy that the user has edited (a fork).
    if first in ("fork", "diff"):
        words += [each.name for each in session.run.histories]
    return words


def _call_candidates(session: Session, command: str, rest: str) -> Iterator[tuple[str, str, str]]:
    """Yield the names that `new`, `signal` or `update` accepts or, after a name, its remaining fields."""
    # `calls` maps each name to its code, and to the types of its fields by name.
    if command == "new":
        calls = {
            callee.definition.name: (callee, callee.inputs()) for callee in session.draft.codes
        }
    else:
        # Offer the messages that the run or its children wait for, and those that the selected history has ever waited
        # for. Each wait is paired with its trace, since a child has other code. `trace.steps` has (stop, wait) for each
        # step.
        kind = SignalWait if command == "signal" else UpdateWait
        waits = [(step.history.trace, step.wait) for step in pending_steps(session.run.root)]
        waits += [(session.trace, wait) for _, wait in session.trace.steps.values()]
        calls = {
            wait.effect.name: (trace.code, trace.code.message_fields(wait))
            for trace, wait in waits
            if isinstance(wait, SignalWait | UpdateWait) and isinstance(wait, kind)
        }
    name, bracket, arguments = rest.partition("(")
    if not bracket:
        for callee, (code, fields) in calls.items():
            # Complete up to the first field, as in `approve(by=`; the separator is `: ` in `.rwf`. A field with an
            # empty name stands for a single value, and gives `approve(`. Without any fields, the completion is
            # `approve()`.
            first_field = next(iter(fields), None)
            if first_field is None:
                tail = ")"
            else:
                tail = first_field + code.name_separator if first_field else ""
            yield name, f"{callee}({tail}", code.call_text(callee, fields)
    elif name in calls and (typing := _FIELD_BEING_TYPED.search(arguments)):
        prefix = typing[1]
        code, fields = calls[name]
        for key, kind_text in fields.items():
            # Offer the named fields that the user has not given yet.
            if key and not re.search(rf"\b{key}\s*[:=]", arguments):
                yield prefix, key + code.name_separator, kind_text


def _expression_candidates(session: Session, text: str) -> Iterator[tuple[str, str, str]]:
    """Yield names in scope, fields after a dot, and after ``==`` or ``!=`` the variable's values in this run."""
    # The expression that is being typed, such as `order.items[0].na`.
    prefix = _OUTSIDE_OPERAND.split(text)[-1]
    code = session.code
    yield from ((prefix, name, "kept by `let`") for name in session.names)
    # No run is open, so there are no variables, only the names that the code defines.
    if session.opened is None:
        yield from ((prefix, name, "") for name in code.names())
        return
    trace = session.trace
    # After `status == `, offer each text that `status` has at some stop. Where it is undefined, it counts as "...", and
    # so is left out below.
    if compared := _COMPARED_NAME.search(text.removesuffix(prefix)):
        variable = compared[1]
        values = dict.fromkeys(stop.variables.get(variable, "...") for stop in trace.stops)
        yield from (
            # A value with "..." is truncated, and so is no valid expression.
            (prefix, value, "a value in this run")
            for value in values
            if "..." not in value
        )
    yield from (
        (prefix, name, value) for name, value in trace.stops[session.focus].variables.items()
    )
    yield from ((prefix, name, "") for name in code.names())
    # For `order.it`, offer the fields of `order`. A stop has only the texts of variables, so `with_scope` replays the
    # run to get the object.
    if owner := prefix.rpartition(".")[0]:
        yield from session.with_scope(
            lambda scope: [
                (prefix, f"{owner}.{name}", code.text(part, _PREVIEW_WIDTH))
                for name, part in islice(code.parts(code.evaluate(owner, scope)), _SUGGESTIONS_MAX)
                if name.isidentifier()
            ],
        )


def is_complete(text: str) -> bool:
    """Return whether the input is complete. Input with an open bracket continues on the next line."""
    # Brackets in strings and comments do not count.
    code = _STRING_OR_COMMENT.sub("", text)
    if text.startswith("/"):
        # `/TEXT` is a search, whose brackets need not match.
        return True
    opened, closed = sum(map(code.count, "([{")), sum(map(code.count, ")]}"))
    # An empty line ends the input even if a bracket is open.
    return closed >= opened or text.endswith("\n")

"""Finds the errors that are hidden behind syntax errors, by checking the repaired source.

Suppose that line 3 lacks a parenthesis, and line 9 misspells a name. The parser's recovery guesses a repair for line 3,
and the checker then runs on the repaired text. Its errors serve two purposes:

- `refuted_lines`: a repair that does not type-check is withdrawn.
- `independent_errors`: an error such as that of line 9 is mapped back to the original source, and reported together
  with the syntax error. But not if an uncertain repair may have caused it.

``written`` is the original source, and ``guesses`` holds the repairs that were chosen for it, by line number. Repairs
preserve line numbers. A repair is *complete* if it can be suggested as it is, and otherwise *uncertain*: it is
unlikely, or has a placeholder for what the user must fill in.
"""

from __future__ import annotations

import re
from dataclasses import replace
from difflib import SequenceMatcher
from typing import TYPE_CHECKING, Final

from raftoral.lang.grammar import keywords
from raftoral.lang.recovery.guesses import PLACEHOLDER
from raftoral.lang.recovery.habits import LINE_MAX
from raftoral.lang.recovery.scanner import ITEMS
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.recovery.guesses import Guess
    from raftoral.lang.source import Source

_LINE_LOCAL_CODES: Final = frozenset(
    {"RWF0201", "RWF0203", "RWF0204", "RWF0210", "RWF0213", "RWF0214"}
)
"""Unknown names, wrong arguments and mismatched types. They depend on their own line, and not on the control flow."""
_NESTING_CODES: Final = ("RWF0002", "RWF0004")
"""An invalid token, such as an unterminated string, and an unmatched bracket. Both leave the nesting in doubt."""
_PLAIN_SYNTAX_ERROR: Final = "RWF0001"
_UNREACHABLE_STATEMENT: Final = "RWF0232"
_DEFINITION: Final = re.compile(rf"(?:{'|'.join(ITEMS)})\b")
_WORD: Final = re.compile(r"[A-Za-z_]\w*")


def _is_complete(guess: Guess) -> bool:
    """Return whether a repair has edits, mends its whole line, is plausible, and has no placeholder."""
    has_gap = any(PLACEHOLDER in edit.text for edit in guess.edits)
    return bool(guess.edits) and guess.is_complete and not guess.is_unlikely and not has_gap


def refuted_lines(
    guesses: Mapping[int, Sequence[Guess]], repaired: Source, errors: Sequence[Diagnostic]
) -> set[int]:
    """Return the lines whose repair does not type-check.

    An error in a repaired line counts against the repair as follows:

    - A *safe* repair is the only plausible one, and is kept whatever errors its line has.
    - A *blind* repair was found by inserting, deleting or replacing a token until the line parsed. An error refutes it.
    - Any other repair, such as a rewrite of another language's syntax, is refuted only by an error that suggests no fix
      of its own. Otherwise the line may simply have two mistakes.
    """
    lines = set()
    for error in errors:
        line, _ = repaired.place(error.span.start)
        line_guesses = guesses.get(line, ())
        # Only a repair that would be suggested can be withdrawn.
        if not (line_guesses and all(map(_is_complete, line_guesses))):
            continue
        if all(guess.safe for guess in line_guesses):
            continue
        # A statement is unreachable because of the lines before it, so that error says nothing about its repair.
        if error.code == _UNREACHABLE_STATEMENT:
            continue
        # A blind repair has no more specific diagnosis than that of a plain syntax error.
        is_blind = any(guess.code == _PLAIN_SYNTAX_ERROR for guess in line_guesses)
        if is_blind or not error.fixes:
            lines.add(line)
    return lines


def independent_errors(
    guesses: Mapping[int, Sequence[Guess]],
    written: Source,
    repaired: Source,
    errors: Sequence[Diagnostic],
) -> Iterator[Diagnostic]:
    """Yield the errors that no uncertain repair can have caused, with their spans mapped to ``written``."""
    before, after = written.text.split("\n"), repaired.text.split("\n")
    # Errors are mapped back by line number, so report none if a repair has changed the number of lines after all.
    if len(before) != len(after):
        return
    definition_starts = _definition_starts(before)
    uncertain_lines = _uncertain_lines(guesses, before, after, definition_starts)
    if uncertain_lines is None:
        return
    uncertain_names = {
        word for n in uncertain_lines for word in _WORD.findall(before[n])
    } - keywords()
    for error in errors:
        line, _ = repaired.place(error.span.start)
        index = line - 1
        # An uncertain repair can change the control flow of its definition: if it has blanked out a `return`, the
        # function seems to lack one. So in that definition, trust only the errors that depend on their own line.
        shares_definition = any(
            definition_starts[index] == definition_starts[n] for n in uncertain_lines
        )
        if shares_definition and error.code not in _LINE_LOCAL_CODES:
            continue
        words = _WORD.findall(repaired.text[slice(*error.span)])
        # An uncertain line may have declared one of its names, which then seems undefined elsewhere.
        uses_uncertain_name = not uncertain_names.isdisjoint(words)
        if index not in uncertain_lines and not uses_uncertain_name:
            yield from _map_to_original(error, written, repaired)


def _definition_starts(lines: Sequence[str]) -> list[int]:
    """Return, for each line, the zero-based line on which its top-level definition starts."""
    starts, start = [], 0
    for number, text in enumerate(lines):
        if _DEFINITION.match(text):
            start = number
        starts.append(start)
    return starts


def _uncertain_lines(
    guesses: Mapping[int, Sequence[Guess]],
    before: Sequence[str],
    after: Sequence[str],
    definition_starts: Sequence[int],
) -> set[int] | None:
    """Return the zero-based lines that have an uncertain repair, and the other changed lines of their definitions.

    Return None if such a repair could cause an error anywhere in the file. ``before`` and ``after`` are the lines of
    the original and of the repaired source.
    """
    uncertain: set[int] = set()
    for line, line_guesses in guesses.items():
        if all(map(_is_complete, line_guesses)):
            continue
        index = line - 1
        start = definition_starts[index]
        # A line outside a body, such as a signature or a record's field, declares what other definitions use.
        is_in_body = start != index and before[start].startswith(("workflow", "fn", "test"))
        if not is_in_body or any(guess.code in _NESTING_CODES for guess in line_guesses):
            return None
        uncertain.add(index)
        # A repair may have edited other lines than its own, so distrust each changed line of this definition.
        uncertain.update(
            n
            for n, other_start in enumerate(definition_starts)
            if other_start == start and before[n] != after[n]
        )
    return uncertain


def _map_to_original(error: Diagnostic, written: Source, repaired: Source) -> Iterator[Diagnostic]:
    """Map a diagnostic to the original source, dropping labels and fixes that refer to repaired text."""

    def place(span: Span) -> Span | None:
        """Return the span in the original source, or None if a repair has changed its text."""
        start, end = (_original_offset(offset, written, repaired) for offset in span)
        if start is None or end is None or written.text[start:end] != repaired.text[slice(*span)]:
            return None
        return Span(start, end)

    start = _original_offset(error.span.start, written, repaired)
    if start is None:
        return
    labels = tuple(replace(label, span=at) for label in error.labels if (at := place(label.span)))
    fixes = tuple(
        replace(
            fix,
            edits=tuple(replace(edit, span=at) for edit in fix.edits if (at := place(edit.span))),
        )
        for fix in error.fixes
        if all(place(edit.span) for edit in fix.edits)
    )
    # If a repair has changed the text of the error's own span, point to its first character.
    yield replace(
        error, span=place(error.span) or Span(start, start + 1), labels=labels, fixes=fixes
    )


def _original_offset(offset: int, written: Source, repaired: Source) -> int | None:
    """Map an offset in ``repaired`` to ``written`` by diffing its line. Returns None if it has no counterpart."""
    number, column = repaired.place(offset)
    old, new, start = written.line(number), repaired.line(number), written.starts[number - 1]
    if old == new:
        return start + column - 1
    # A diff of very long lines would be slow.
    if max(len(old), len(new)) <= 2 * LINE_MAX:
        matcher = SequenceMatcher(a=old, b=new, autojunk=False)
        # Each block is a stretch of `size` characters that both lines have, at these indexes. `column` counts from 1.
        for in_old, in_new, size in matcher.get_matching_blocks():
            if in_new <= column - 1 <= in_new + size:
                return start + in_old + column - 1 - in_new
    return None

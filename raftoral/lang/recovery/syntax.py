"""Diagnoses syntax errors: one diagnostic per cause, with the corrected line.

An author who knows Python writes ``if a == 1:``. The parser could only say that it did not expect ``:``, and would
then stumble over the following lines too. This module reports "a block needs braces", and offers ``if a == 1 {``.

At each error it tries the repairs from `guesses` and continues with the repaired text, so that the rest is parsed as
the author intended. No repair adds or removes a line. If none works, the statement is blanked out, which is called a
*cut*.

A *guess* is a diagnosis with an optional repair (``edits``). A *habit* is a guess that recognizes syntax from another
language, and *advice* is a habit without a repair. Four flags say how far a guess can be trusted:

    safe           it is the only plausible reading
    is_confident   it is trusted even if the program has other errors
    is_complete    the repaired line is the whole fix, so it can be offered as one
    is_unlikely    the repair lets parsing go on, but is probably not what the author meant

`Explanation._best` prefers, in this order:

1. advice that is marked as safe;
2. a likely repair after which the text parses, and its line type-checks;
3. the habit whose repair gets furthest;
4. other advice;
5. a confident repair that gets past the line, or else a plain "unexpected token".

A repair is scored by ``left``, the number of characters after the next error. It is counted from the end, since edits
shift the offsets.

Source: Burke and Fisher, "A practical method for LR and LL syntactic error diagnosis and recovery", 1987.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Diagnostic, Edit, Fix, Label, minimal_edit
from raftoral.lang.recovery.forms import example_at
from raftoral.lang.recovery.guesses import PLACEHOLDER, Guess, UnexpectedToken
from raftoral.lang.recovery.habits import line_at, mask_strings
from raftoral.lang.recovery.scanner import CLOSE, Scanner, before
from raftoral.lang.source import Source, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from lark import Lark

ERRORS_MAX: Final = 60
WORK_MAX: Final = 150_000
"""The most tokens to scan while testing repairs. After that, the current error is reported without one."""
# The most repairs of one error that are passed to ``judge``.
JUDGED_MAX: Final = 8

# The codes of the diagnostics for an unexpected token, an invalid token and an unmatched bracket.
_UNEXPECTED: Final = "RWF0001"
_INVALID: Final = "RWF0002"
_UNMATCHED_BRACKET: Final = "RWF0004"


@dataclass(slots=True)
class _LineErrors:
    """The syntax errors in one line: the span of the first in the original source, and the guess for each.

    ``other`` is the secondary location of the first error, if it has one.
    """

    line: int
    span: Span
    other: Span | None
    guesses: list[Guess]
    written: str = ""
    """The line after its repairs, even if it is blanked out later."""
    others: dict[int, str] = field(default_factory=dict)
    """The other lines that its repairs change, by line number."""


class Explanation:
    """The diagnosis of a source: ``reports`` holds its syntax errors, and ``text`` the repaired source.

    Several repairs may parse, so ``judge`` helps to choose: it type-checks a repaired text, and returns the lines with
    errors, or None if it cannot check that text. A text must parse to be judged, so only the repairs of the last syntax
    error can be.

    The caller therefore type-checks the final `text` too. If that shows an earlier repair to be wrong, the caller
    builds a new `Explanation`, and passes the repair's line in ``refuted``.
    """

    def __init__(
        self,
        parser: Lark,
        source: Source,
        judge: Callable[[str], set[int] | None] | None = None,
        refuted: Collection[int] = (),
    ) -> None:
        self._refuted = refuted
        self._source, self._judge, self._scanner = source, judge, Scanner(parser)
        # A repair must not add a line, so it writes the private-use character `CLOSE` for a `}` that belongs on a line
        # of its own. If the source itself contains that character, replace it by another invalid one.
        self._text = source.text.replace(CLOSE, "\ue001")
        self._tokens = [self._scanner.first]
        self._errors: list[_LineErrors] = []
        for _ in range(ERRORS_MAX):
            at = self._scanner.read(self._text, self._tokens)
            if at is None:
                break
            if not self._repair(UnexpectedToken(self._scanner, self._text, self._tokens, at)):
                break
        self.text = self._text.replace(CLOSE, "}")
        self.reports = [*map(self._report, _by_cause(self._errors))]

    def guesses(self) -> dict[int, list[Guess]]:
        """Return the chosen guesses by line number."""
        return {group.line: group.guesses for group in self._errors}

    # -------------------------------------------------------------- choosing a repair
    def _repair(self, error: UnexpectedToken) -> bool:
        """Record the best guess and apply it. Returns whether parsing can continue."""
        # Making the guesses takes passes over the whole text, so it counts as work too.
        self._scanner.work += len(self._text) // 20
        guess = self._best(error)
        self._record(guess)
        edits = guess.edits or self._cut(error)
        if not edits:
            return False
        # A cut must move the error forward, or the same error would come again. An error at the very end of the text
        # (`left_before` is 0) is exempt.
        is_cut, left_before = not guess.edits, len(self._text) - error.at
        if is_cut and self._remaining(edits) >= left_before > 0:
            return False
        self._text = _apply_edits(self._text, edits)
        # Scan again from the last token that the edits cannot have changed.
        del self._tokens[before(self._tokens, edits[0].span.start) + 1 :]
        return self._scanner.work < WORK_MAX

    def _cut(self, error: UnexpectedToken) -> tuple[Edit, ...]:
        """Return the smallest cut with balanced brackets after which the source is valid or a new statement starts."""
        size, cuts = len(self._text), [*error.cuts()]
        for cut in cuts:
            gone = error.masked[slice(*cut[0].span)]
            # The offset of the next error; beyond the end if there is none.
            at = size - self._remaining(cut)
            is_balanced = all(gone.count(a) == gone.count(b) for a, b in ("()", "[]", "{}"))
            # Has parsing resumed after the cut? If the next error is at the start of a line, it may be a remnant of the
            # statement that was cut. If it is later in its line, the parser has accepted the start of that line.
            # `masked` is the text with the contents of its strings hidden.
            has_resumed = error.at < at < size and at > line_at(error.masked, at)[0]
            if at > size or (is_balanced and has_resumed):
                return cut
        return min(cuts, key=self._remaining, default=())

    def _remaining(self, edits: tuple[Edit, ...]) -> int:
        """Return the number of characters after the next error once ``edits`` are applied, or -1 if it parses."""
        if self._scanner.work > WORK_MAX:
            return len(self._text)
        text = _apply_edits(self._text, edits)
        at = self._scanner.read(text, [self._tokens[before(self._tokens, edits[0].span.start)]])
        return -1 if at is None else len(text) - at

    def _best(self, error: UnexpectedToken) -> Guess:
        """Choose the best guess. A habit must let parsing get past the error, any other guess past its line."""
        habits = [*error.habits()]
        if certain := next((guess for guess in habits if guess.safe and not guess.edits), None):
            # This advice is certain. A repair that happens to parse would change what the author meant.
            return certain
        habit_repairs, tried = self._try_repairs(error, habits)
        advice = next((guess for guess in habits if not guess.edits), None)
        # Take the guesses after which the whole text parses. If there is advice, take only the confident ones: deleting
        # a word often yields a valid program, but not the intended one.
        parsing = [
            guess for left, guess in tried if left < 0 and (guess.is_confident or advice is None)
        ]
        parsing.sort(key=lambda guess: guess.is_unlikely)
        clean = self._first_clean(parsing)
        if clean is not None and not clean.is_unlikely:
            return clean
        if habit_repairs:
            return self._best_habit(habit_repairs, advice)
        if advice is not None:
            return advice
        return self._last_resort(error, tried, clean)

    def _try_repairs(
        self, error: UnexpectedToken, habits: list[Guess]
    ) -> tuple[list[tuple[int, Guess]], list[tuple[int, Guess]]]:
        """Return the ``habits`` that get past the error, and all guesses that get past its line.

        Both lists hold pairs (``left``, guess). A lower ``left`` is better, and -1 means that the text parses.
        """
        size = len(self._text)
        habit_repairs = []
        for guess in habits:
            if not guess.edits:
                continue
            left = self._remaining(guess.edits)
            is_past_error = left < size - error.at
            is_past_rewrite = left <= size - guess.edits[0].span.end
            if is_past_error and is_past_rewrite:
                habit_repairs.append((left, guess))
        _, line_end = line_at(error.masked, error.at)
        typos = [(self._remaining(guess.edits), guess) for guess in error.typos()]
        # In a line whose repair has failed to type-check, leave out the guesses that name no more specific mistake.
        typos = [
            (left, guess)
            for left, guess in typos
            if guess.code != _UNEXPECTED or not self._is_refuted(guess)
        ]
        past_line = [
            (left, guess) for left, guess in habit_repairs + typos if left < size - line_end
        ]
        return habit_repairs, past_line

    def _best_habit(self, repairs: list[tuple[int, Guess]], advice: Guess | None) -> Guess:
        """Return the repair that gets furthest. If it is in doubt, weaken it or prefer the ``advice``."""
        left, best = min(repairs, key=lambda pair: pair[0])
        # If the repaired text parses (`left` is -1), `_best` has considered this repair already and passed it over, as
        # when its line does not type-check. It is then in doubt, like one that was refuted earlier.
        if left >= 0 and not self._is_refuted(best):
            return best
        if best.safe:
            return best._replace(is_complete=False)
        return advice or best._replace(is_unlikely=True)

    def _last_resort(
        self, error: UnexpectedToken, tried: list[tuple[int, Guess]], clean: Guess | None
    ) -> Guess:
        """Return a confident guess, or else report the token as unexpected. ``clean`` is an unlikely repair."""
        confident = [
            (left, guess) for left, guess in tried if guess.is_confident and not guess.is_unlikely
        ]
        if clean is None and confident:
            return _lowest(confident)
        fallback = error.unexpected()
        if clean is None:
            return fallback
        # The unlikely repair lets parsing go on. If it is in an earlier line, point there too.
        is_apart = "\n" in self._text[clean.span.start : fallback.span.start]
        other = Label(clean.span, "or the error is here") if is_apart else None
        return fallback._replace(edits=clean.edits, other=other, is_unlikely=True)

    def _is_refuted(self, guess: Guess) -> bool:
        """Return whether a repair in this guess's line failed to type-check in an earlier pass."""
        return (
            bool(self._refuted) and self._text.count("\n", 0, guess.span.start) + 1 in self._refuted
        )

    def _first_clean(self, guesses: list[Guess]) -> Guess | None:
        """Return the first guess that leaves no errors, or else the best that leaves none in its own line."""
        clean_in_line: list[tuple[int, Guess]] = []
        for guess in guesses[:JUDGED_MAX]:
            text = _apply_edits(self._text, guess.edits).replace(CLOSE, "}")
            if (error_lines := self._judge(text) if self._judge else set()) is None:
                continue
            # A placeholder stands for a value that the author must supply. It is undefined, so its errors do not count.
            error_lines -= {
                number for number, line in enumerate(text.split("\n"), 1) if PLACEHOLDER in line
            }
            has_placeholder = any(PLACEHOLDER in edit.text for edit in guess.edits)
            if has_placeholder and any(each.is_habit for _, each in clean_in_line):
                continue  # A placeholder hides errors, so fewer of them do not make this guess better.
            # The likely guesses come first. An unlikely one must not win here at once if an earlier one is a candidate.
            must_compete = guess.is_unlikely and clean_in_line
            if not error_lines and not must_compete:
                return guess
            if text.count("\n", 0, guess.span.start) + 1 not in error_lines:
                clean_in_line.append((len(error_lines), guess))
        return _lowest(clean_in_line) if clean_in_line else None

    # -------------------------------------------------------------- reporting
    def _record(self, guess: Guess) -> None:
        """Add a guess to the errors of its line, or to the previous line's if it is a follow-on error."""
        current = Source("", self._text)

        def in_original(span: Span) -> Span:
            """Map a span of the repaired text to the same line and column of the source, as far as those exist."""
            line, column = current.place(span.start)
            start = self._source.starts[line - 1] + min(column - 1, len(self._source.line(line)))
            return Span(start, min(start + max(1, span.end - span.start), len(self._source.text)))

        line = current.place(guess.span.start)[0]
        last = self._errors[-1] if self._errors else None
        if last is not None and (line == last.line or _is_caused_by_cut(guess, line, last)):
            last.guesses.append(guess)
        else:
            other = None if guess.other is None else in_original(guess.other.span)
            self._errors.append(_LineErrors(line, in_original(guess.span), other, [guess]))
        repaired = Source("", _apply_edits(self._text, guess.edits))
        self._errors[-1].written = repaired.line(line).replace(f" {CLOSE}", "")
        # A repair may change several lines, as when it moves a `return` into each case of a `match`.
        if guess.is_complete and guess.is_habit and len(guess.edits) > 1:
            for number in {current.place(edit.span.start)[0] for edit in guess.edits} - {line}:
                self._errors[-1].others[number] = repaired.line(number)

    def _report(self, groups: list[_LineErrors]) -> Diagnostic:
        """Build one diagnostic for lines whose errors have the same cause."""
        group = groups[0]
        first = group.guesses[0]
        other_habits = (
            guess.message
            for guess in group.guesses
            if guess.is_habit and guess.message != first.message
        )
        notes = [*dict.fromkeys(other_habits)]
        labels = [Label(group.other, first.other.text)] if group.other and first.other else []
        labels += [Label(other.span, "and here") for other in groups[1:4]]
        help_, fixes = self._remedies(groups)
        is_likely_habit = first.is_habit and not first.is_unlikely
        # The messages for an invalid token and an unmatched bracket say enough. Any other error without advice gets an
        # example of its construct.
        is_explained = (
            fixes or first.help or first.code in (_INVALID, _UNMATCHED_BRACKET) or is_likely_habit
        )
        if not is_explained:
            # For a habit, find the construct in the repaired line, since the source has another language's syntax.
            if first.is_habit:
                text, at = group.written, len(group.written)
            else:
                text, at = self._source.text, group.span.start
            help_ += filter(None, [example_at(mask_strings(text), at)])
        return Diagnostic(
            first.code,
            first.message,
            group.span,
            first.label,
            tuple(labels),
            tuple(help_),
            tuple(notes),
            fixes=tuple(fixes),
        )

    def _remedies(self, groups: list[_LineErrors]) -> tuple[list[str], list[Fix]]:
        """Return the lines of help, and the fix if every guess is likely and complete."""
        group = groups[0]
        first = group.guesses[0]
        guesses = [guess for other in groups for guess in other.guesses]
        lines = {other.line: other.written for other in groups}
        lines |= {number: new for other in groups for number, new in other.others.items()}
        help_ = [first.help] if first.help else []
        are_likely = all(guess.edits and not guess.is_unlikely for guess in guesses)
        if not are_likely or lines[group.line] == self._source.line(group.line):
            return help_, []
        shown = lines[group.line].strip()
        if all(guess.is_complete for guess in guesses):
            edits = tuple(
                minimal_edit(self._source.starts[n - 1], self._source.line(n), new)
                for n, new in lines.items()
            )
            return help_, [
                Fix(f"write `{shown}`", edits, safe=all(guess.safe for guess in guesses))
            ]
        if shown:
            help_.insert(0, f"write `{first.format_line(shown)}`")
        return help_, []


def _by_cause(errors: list[_LineErrors]) -> list[list[_LineErrors]]:
    """Group the lines that start with the same habit, so that it is reported once. Any other line stands alone."""
    same: dict[object, list[_LineErrors]] = {}
    for line_errors in errors:
        first = line_errors.guesses[0]
        same.setdefault(first.message if first.is_habit else line_errors.span, []).append(
            line_errors
        )
    return [*same.values()]


def _is_caused_by_cut(guess: Guess, line: int, last: _LineErrors) -> bool:
    """Return whether ``guess`` is a plain unexpected token without a repair, directly after a cut in ``last``.

    That is probably a consequence of the cut, and no new error.
    """
    was_cut = not last.guesses[-1].edits
    return was_cut and guess.code == _UNEXPECTED and not guess.edits and line <= last.line + 1


def _lowest(scored: list[tuple[int, Guess]]) -> Guess:
    """Return the first guess with the lowest number."""
    _, guess = min(scored, key=lambda pair: pair[0])
    return guess


def _apply_edits(text: str, edits: tuple[Edit, ...]) -> str:
    # The edits are in source order. Going backwards keeps the offsets of the others valid.
    for edit in reversed(edits):
        text = text[: edit.span.start] + edit.text + text[edit.span.end :]
    return text

"""Diagnoses syntax errors: one diagnostic per cause, with the corrected line.

At each error it tries the repairs from `guesses` and continues with the repaired text, so that the rest is parsed
as the author intended. No repair adds or removes a line. If none works, the statement is skipped.

Source: Burke and Fisher, "A practical method for LR and LL syntactic error diagnosis and recovery", 1987.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Diagnostic, Edit, Fix, Label, inner_edit
from raftoral.lang.recovery.forms import form_at
from raftoral.lang.recovery.guesses import GAP, Guess, UnexpectedToken
from raftoral.lang.recovery.habits import line_at, masked
from raftoral.lang.recovery.scanner import CLOSE, Scanner, before
from raftoral.lang.source import Source, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from lark import Lark

MISTAKES_MAX: Final = 60
WORK_MAX: Final = 150_000
"""The most tokens to scan while testing repairs. After that, the current error is reported without one."""
JUDGED_MAX: Final = 8


@dataclass(slots=True)
class _Lesson:
    """The syntax errors in one line: the span of the first in the original source, and the guess for each."""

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

    ``judge`` is used to choose between repairs. It returns the lines with other errors in a text, or None if it
    cannot check the text. That works only for the last syntax error, because the text must parse. The caller
    therefore checks `text`, and tries again with the lines whose repairs were ``refuted``.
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
        self._text = source.text.replace(CLOSE, "\ue001")
        self._tokens = [self._scanner.first]
        self._lessons: list[_Lesson] = []
        for _ in range(MISTAKES_MAX):
            at = self._scanner.read(self._text, self._tokens)
            if at is None or not self._mend(
                UnexpectedToken(self._scanner, self._text, self._tokens, at)
            ):
                break
        self.text = self._text.replace(CLOSE, "}")
        same: dict[object, list[_Lesson]] = {}
        for each in self._lessons:
            first = each.guesses[0]
            same.setdefault(first.says if first.is_habit else each.span, []).append(each)
        self.reports = [*map(self._report, same.values())]

    def guesses(self) -> dict[int, list[Guess]]:
        """Return the chosen guesses by line number."""
        return {each.line: each.guesses for each in self._lessons}

    # -------------------------------------------------------------- choosing a repair
    def _mend(self, mistake: UnexpectedToken) -> bool:
        """Record the best guess and apply it. Returns whether parsing can continue."""
        self._scanner.work += len(self._text) // 20
        guess = self._best(mistake)
        self._note(guess)
        edits = guess.edits or self._cut(mistake)
        if not edits or (not guess.edits and self._left(edits) >= len(self._text) - mistake.at > 0):
            return False
        self._text = _changed(self._text, edits)
        del self._tokens[before(self._tokens, edits[0].span.start) + 1 :]
        return self._scanner.work < WORK_MAX

    def _cut(self, mistake: UnexpectedToken) -> tuple[Edit, ...]:
        """Return the smallest cut with balanced brackets after which the source is valid or a new statement starts."""
        size, cuts = len(self._text), [*mistake.cuts()]
        for each in cuts:
            gone, at = mistake.quiet[slice(*each[0].span)], size - self._left(each)
            is_whole = all(gone.count(a) == gone.count(b) for a, b in ("()", "[]", "{}"))
            if at > size or (
                is_whole and mistake.at < at < size and at > line_at(mistake.quiet, at)[0]
            ):
                return each
        return min(cuts, key=self._left, default=())

    def _left(self, edits: tuple[Edit, ...]) -> int:
        """Return the number of characters after the next error once ``edits`` are applied, or -1 if it parses."""
        if self._scanner.work > WORK_MAX:
            return len(self._text)
        text = _changed(self._text, edits)
        at = self._scanner.read(text, [self._tokens[before(self._tokens, edits[0].span.start)]])
        return -1 if at is None else len(text) - at

    def _best(self, mistake: UnexpectedToken) -> Guess:
        """Choose the best guess. A habit must let parsing get past the error, any other guess past its line."""
        size, habits = len(self._text), [*mistake.habits()]
        known = [
            (left, each)
            for each in habits
            if each.edits
            and (left := self._left(each.edits)) < size - mistake.at
            and left <= size - each.edits[0].span.end
        ]
        rest = size - line_at(mistake.quiet, mistake.at)[1]
        tried = [(self._left(each.edits), each) for each in mistake.slips()]
        tried = [
            (left, each)
            for left, each in tried
            if each.code != "RWF0001" or not self._is_refuted(each)
        ]
        tried = [each for each in known + tried if each[0] < rest]
        advice = next((each for each in habits if not each.edits), None)
        # Deleting a word often yields a valid program, but not the intended one.
        whole = [each for left, each in tried if left < 0 and (each.is_sure or advice is None)]
        whole.sort(key=lambda each: each.is_wild)
        right = self._judged(whole)
        if right is not None and not right.is_wild:
            return right
        if known:
            left, best = min(known, key=lambda each: each[0])
            # If the repaired text parses, the checker must have rejected this line.
            doubted = (
                best._replace(is_whole=False)
                if best.safe
                else advice or best._replace(is_wild=True)
            )
            return best if left >= 0 and not self._is_refuted(best) else doubted
        if advice is not None:
            return advice
        sure = [each for each in tried if each[1].is_sure and not each[1].is_wild]
        if right is None and sure:
            return min(sure, key=lambda each: each[0])[1]
        plain = mistake.unexpected()
        if right is None:
            return plain
        is_apart = "\n" in self._text[right.span.start : plain.span.start]
        other = Label(right.span, "or the mistake is here") if is_apart else None
        return plain._replace(edits=right.edits, other=other, is_wild=True)

    def _is_refuted(self, guess: Guess) -> bool:
        return (
            bool(self._refuted) and self._text.count("\n", 0, guess.span.start) + 1 in self._refuted
        )

    def _judged(self, guesses: list[Guess]) -> Guess | None:
        """Return the first guess that leaves no errors, or else the best that leaves none in its own line."""
        fair: list[tuple[int, Guess]] = []
        for each in guesses[:JUDGED_MAX]:
            text = _changed(self._text, each.edits).replace(CLOSE, "}")
            if (wrong := self._judge(text) if self._judge else set()) is None:
                continue
            wrong -= {number for number, line in enumerate(text.split("\n"), 1) if GAP in line}
            if not wrong and not (each.is_wild and fair):
                return each
            if text.count("\n", 0, each.span.start) + 1 not in wrong:
                fair.append((len(wrong), each))
        return min(fair, key=lambda each: each[0])[1] if fair else None

    # -------------------------------------------------------------- reporting
    def _note(self, guess: Guess) -> None:
        now = Source("", self._text)

        def own(span: Span) -> Span:
            line, column = now.place(span.start)
            start = self._source.starts[line - 1] + min(column - 1, len(self._source.line(line)))
            return Span(start, min(start + max(1, span.end - span.start), len(self._source.text)))

        line = now.place(guess.span.start)[0]
        last = self._lessons[-1] if self._lessons else None
        # An unexplained error directly after skipped code is a follow-on error.
        follows = (
            last is not None
            and not last.guesses[-1].edits
            and guess.code == "RWF0001"
            and line <= last.line + 1
        )
        if last is not None and (line == last.line or (follows and not guess.edits)):
            last.guesses.append(guess)
        else:
            other = None if guess.other is None else own(guess.other.span)
            self._lessons.append(_Lesson(line, own(guess.span), other, [guess]))
        then = Source("", _changed(self._text, guess.edits))
        self._lessons[-1].written = then.line(line).replace(f" {CLOSE}", "")
        for number in {now.place(each.span.start)[0] for each in guess.edits} - {line}:
            if guess.is_whole and guess.is_habit and len(guess.edits) > 1:
                self._lessons[-1].others[number] = then.line(number)

    def _report(self, lessons: list[_Lesson]) -> Diagnostic:
        """Build one diagnostic for lines whose errors have the same cause."""
        lesson = lessons[0]
        first, guesses = lesson.guesses[0], [each for one in lessons for each in one.guesses]
        notes = [
            *dict.fromkeys(
                each.says for each in lesson.guesses if each.is_habit and each.says != first.says
            )
        ]
        labels = [Label(lesson.other, first.other.text)] if lesson.other and first.other else []
        labels += [Label(each.span, "and here") for each in lessons[1:4]]
        lines = {each.line: each.written for each in lessons}
        lines |= {number: new for each in lessons for number, new in each.others.items()}
        help_, fixes = [*filter(None, [first.help])], []
        if all(each.edits and not each.is_wild for each in guesses) and lines[
            lesson.line
        ] != self._source.line(lesson.line):
            if all(each.is_whole for each in guesses):
                edits = (
                    inner_edit(self._source.starts[n - 1], self._source.line(n), new)
                    for n, new in lines.items()
                )
                title = f"write `{lines[lesson.line].strip()}`"
                fixes.append(Fix(title, tuple(edits), all(each.safe for each in guesses)))
            elif shown := lines[lesson.line].strip():
                help_.insert(0, f"write `{first.shown(shown)}`")
        if not (
            fixes
            or first.help
            or first.code in ("RWF0002", "RWF0004")
            or (first.is_habit and not first.is_wild)
        ):
            text, at = (
                (lesson.written, len(lesson.written))
                if first.is_habit
                else (self._source.text, lesson.span.start)
            )
            help_ += filter(None, [form_at(masked(text), at)])
        return Diagnostic(
            first.code,
            first.says,
            lesson.span,
            first.label,
            tuple(labels),
            tuple(help_),
            tuple(notes),
            fixes=tuple(fixes),
        )


def _changed(text: str, edits: tuple[Edit, ...]) -> str:
    for each in reversed(edits):
        text = text[: each.span.start] + each.text + text[each.span.end :]
    return text

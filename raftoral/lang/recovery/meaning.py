"""Improves the checker's diagnostics by testing fixes: drops those that fail, and merges errors with one fix.

A file declares ``let totl = 1``, and uses `total` three times. The checker reports three unknown names. Here a fix is
tested by applying it and checking the source again. Renaming the declaration resolves all three errors, so one
diagnostic is reported, which points at that declaration.

An error is recognized in the fixed text by its *key*: its line number and its message. A `Habit` is a pattern for
syntax from another language, with its rewrite. A fix is ``safe`` if it is the only plausible correction. ``masked`` is
the source with spaces in place of its comments, and ``_`` in place of each character inside a string.

`improve_diagnostics` goes through the errors. For each, `_candidate_fixes` proposes fixes, and `_FixTester` tests them.
The other functions each propose one kind of fix: a rename, a conversion, a rewritten literal, or a new step.

``source.place(offset)`` is (line, column), and `apply_fixes` returns (new text, number of fixes applied).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Edit, Fix, Label, Suggestion, minimal_edit, similarity
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.recovery.habits import MEANING, Habit, find_habits, mask_strings
from raftoral.lang.source import Source, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.symbols import Symbol

# The codes of errors about undefined names.
_UNKNOWN: Final = ("RWF0201", "RWF0203")
_MALFORMED_STRING: Final = "RWF0007"
_ALREADY_DECLARED: Final = "RWF0121"
_TYPE_MISMATCH: Final = "RWF0210"
_ALWAYS_FAILS: Final = "RWF0508"
# The most unused declarations to try as the misspelled counterpart of an undefined name.
RENAMED_MAX: Final = 6
STEPS_MAX: Final = 3
"""The most fixes that are chained in one line for one diagnostic."""


def improve_diagnostics(
    source: Source,
    diagnostics: Sequence[Diagnostic],
    symbols: Sequence[Symbol],
    diagnostics_of: Callable[[str], Sequence[Diagnostic] | None],
) -> Iterator[Diagnostic]:
    """Yield the improved diagnostics of a source.

    ``diagnostics_of`` checks a candidate text. It returns None if the text does not parse or the budget is used up.
    """
    pending = [diagnostic for diagnostic in diagnostics if diagnostic.severity == "error"]
    # Of two errors at one place, the first is reported. "Already declared" says less, so it comes last.
    pending.sort(
        key=lambda diagnostic: (diagnostic.span.start, diagnostic.code == _ALREADY_DECLARED)
    )
    yield from (diagnostic for diagnostic in diagnostics if diagnostic.severity != "error")
    known = {_key(source, diagnostic) for diagnostic in diagnostics if _is_blocking(diagnostic)}
    tester, masked = _FixTester(source, known, symbols, diagnostics_of), mask_strings(source.text)
    while pending:
        diagnostic = pending.pop(0)
        best, resolved = tester.best(diagnostic, masked)
        # In "${HOME}", the braces interpolate, although the author probably meant a shell's variable.
        if diagnostic.code in _UNKNOWN and source.text.endswith("${", 0, diagnostic.span.start):
            best = replace(best, help=(*best.help, "for a literal `${...}`, write `$\\{...\\}`"))
        # The other errors with the same cause are dropped, and up to three are shown as labels.
        same = [
            other
            for other in pending
            if _key(source, other) in resolved or _is_duplicate(source, diagnostic, other)
        ]
        pending = [other for other in pending if other not in same]
        more = (
            Label(other.span, "and here")
            for other in same[:3]
            if other.message == diagnostic.message
        )
        yield replace(best, labels=(*best.labels, *more))


def _is_duplicate(source: Source, diagnostic: Diagnostic, other: Diagnostic) -> bool:
    """Return whether ``other`` is another kind of error at the same place, or is about the same undefined name."""
    is_at_same_place = other.span == diagnostic.span and other.code != diagnostic.code
    is_same_name = other.code in _UNKNOWN and other.message == diagnostic.message
    # One declaration fixes all uses of a name. `self` is the exception: each use of it needs its own fix.
    is_self = source.text[diagnostic.span.start : diagnostic.span.end] == "self"
    return is_at_same_place or (is_same_name and not is_self)


def _is_blocking(diagnostic: Diagnostic) -> bool:
    """Return whether a diagnostic disqualifies a fix that causes it: an error, or the warning "this always fails"."""
    return diagnostic.severity == "error" or diagnostic.code == _ALWAYS_FAILS


@dataclass(frozen=True, slots=True)
class _FixTester:
    """Tests fixes on a source. ``known`` holds the keys of its existing errors.

    ``reports_of`` checks a candidate text, and returns None if it cannot.
    """

    source: Source
    known: set[object]
    symbols: Sequence[Symbol]
    reports_of: Callable[[str], Sequence[Diagnostic] | None]

    def best(self, diagnostic: Diagnostic, masked: str) -> tuple[Diagnostic, set[object]]:
        """Return the diagnostic with the fix that resolves the most errors and adds none, and the errors resolved."""
        # Unless a fix passes the test, report none. The label becomes a plain string, since a `Suggestion` ("did you
        # mean") would imply its fix again.
        best = (
            replace(diagnostic, label=str(diagnostic.label), fixes=())
            if diagnostic.fixes
            else diagnostic
        )
        resolved: set[object] = set()
        # Fixes that resolve this error but uncover new ones, which further fixes may resolve.
        partial = []
        for improved, fix in _candidate_fixes(self.source, masked, diagnostic, self.symbols):
            if (after := self._errors_after(fix)) is None or _key(self.source, diagnostic) in after:
                continue
            new_errors, gone = after.keys() - self.known, self.known - after.keys()
            if new_errors:
                # Do not chain a candidate that is tested only to find the cause, and is not offered to the user.
                is_offered = fix in improved.fixes
                if is_offered:
                    partial.append((improved, fix))
            elif len(gone) > len(resolved):
                best, resolved = improved, gone
                # For an unknown name, keep looking: a fix of its declaration may resolve more uses.
                if not after or diagnostic.code not in _UNKNOWN:
                    break
        if resolved:
            return best, resolved
        # No single fix has worked. Try to chain several.
        for improved, fix in partial[:2]:
            if (whole := self._complete_fix(diagnostic, fix, STEPS_MAX - 1)) is not None:
                remaining = self._errors_after(whole) or {}
                return replace(improved, fixes=(whole,)), self.known - remaining.keys()
        # Last, try to convert the value's type. That must remove an error, and add none.
        for fix in _conversions(self.source, diagnostic):
            if (after := self._errors_after(fix)) is not None and after.keys() < self.known:
                return replace(best, fixes=(fix,)), self.known - after.keys()
        return best, resolved

    def _errors_after(self, fix: Fix) -> dict[object, Diagnostic] | None:
        """Return the errors that remain after a fix, keyed by original line number and message."""
        other = Source("", apply_fixes(self.source.text, [fix])[0])
        if (diagnostics := self.reports_of(other.text)) is None:
            return None
        # The fix may add lines, which moves the errors below it.
        first = self.source.place(fix.edits[0].span.start)[0]
        added = len(other.starts) - len(self.source.starts)
        errors: dict[object, Diagnostic] = {}
        for remaining in filter(_is_blocking, diagnostics):
            line = other.place(remaining.span.start)[0]
            original_line = line if line <= first else max(first, line - added)
            errors[original_line, remaining.message] = remaining
        return errors

    def _complete_fix(self, diagnostic: Diagnostic, fix: Fix, steps: int) -> Fix | None:
        """Combine a fix with fixes for the errors that it uncovers in its line. Returns None if any remain.

        ``steps`` is the most fixes to add.
        """
        after = self._errors_after(fix)
        if after is None or _key(self.source, diagnostic) in after:
            return None
        new = [item for key, item in after.items() if key not in self.known]
        if not new:
            return fix
        other = Source("", apply_fixes(self.source.text, [fix])[0])
        line = self.source.place(diagnostic.span.start)[0]
        if not steps or {other.place(item.span.start)[0] for item in new} != {line}:
            return None
        masked = mask_strings(other.text)
        tries = (
            item
            for improved, item in _candidate_fixes(other, masked, new[0], symbols=())
            if item in improved.fixes
        )
        for more in islice(tries, 3):
            text = Source("", apply_fixes(other.text, [more])[0]).line(line)
            edit = minimal_edit(self.source.starts[line - 1], self.source.line(line), text)
            combined = Fix(f"write `{text.strip()}`", (edit,))
            if whole := self._complete_fix(diagnostic, combined, steps - 1):
                return whole
        return None


def _conversions(source: Source, diagnostic: Diagnostic) -> Iterator[Fix]:
    """Yield fixes that convert a value to the expected type."""
    types = diagnostic.mismatch
    span = _with_parentheses(mask_strings(source.text), diagnostic.span)
    value = source.text[slice(*span)]
    is_balanced = value.count("(") == value.count(")")  # Otherwise it cannot be wrapped in a call.
    if diagnostic.code != _TYPE_MISMATCH or types is None or not is_balanced:
        return
    wanted, actual = types
    is_parseable = wanted.startswith(("timestamp", "duration", "money", "decimal"))
    for before, after, applies in (
        (f"decode({wanted}, ", ")", actual == "json" or (actual == "string" and is_parseable)),
        ("whole(", ")", (wanted, actual) == ("int", "decimal")),
        (
            "text(",
            ")",
            wanted == "string" and actual in ("int", "decimal", "duration", "timestamp"),
        ),
        ("[", "]", wanted == f"list<{actual}>"),
    ):
        if applies:
            edits = (
                Edit(Span(at, at), text) for at, text in zip(span, (before, after), strict=True)
            )
            yield Fix(f"write `{before}...{after}`", tuple(edits))


def _step_before(source: Source, diagnostic: Diagnostic) -> Iterator[Fix]:
    """Yield the fix that moves a `now()` out of an expression into its own step, whose result the history records."""
    number = source.place(diagnostic.span.start)[0]
    line, start = source.line(number), diagnostic.span.start
    indent = line[: len(line) - len(line.lstrip())]
    # A step before the statement runs once, but a `while` evaluates its condition again, and so does a query.
    is_evaluated_again = line.lstrip().startswith(("while", "query"))
    # `let t = datetime.now()` becomes `compute t = now()`.
    if whole := re.fullmatch(r"let( +\w+ *= *)[\w.]*[nN]ow\(\)", line.strip()):
        edit = minimal_edit(source.starts[number - 1], line, f"{indent}compute{whole[1]}now()")
        yield Fix("make it a step", (edit,))
    elif source.text.startswith("now()", start) and not is_evaluated_again:
        # Insert `compute now = now()` above, and use its result. Further calls get the names `now2`, `now3` and so on.
        earlier = source.text.count("now()", 0, start)
        name, at = f"now{earlier + 1 if earlier else ''}", source.starts[number - 1] + len(indent)
        step = Edit(Span(at, at), f"compute {name} = now()\n{indent}")
        yield Fix("make it a step", (step, Edit(Span(start, start + len("now()")), name)))


def _key(source: Source, diagnostic: Diagnostic) -> object:
    return source.place(diagnostic.span.start)[0], diagnostic.message


def _literals(diagnostic: Diagnostic, symbols: Sequence[Symbol]) -> Iterator[Habit]:
    """Yield rewrites that give a literal the type that the diagnostic mentions, such as ``5`` to ``5EUR``."""
    wording = f"{diagnostic.message} {diagnostic.label}"
    for code in re.findall(r"money<(\w+)>", wording)[:1]:
        yield Habit(r"(?<![\w.])\d[\d.]*+(?!\w)", "an amount needs a currency", rf"\0{code}")
    if "decimal" in wording:
        yield Habit(r"(?<![\w.])\d+(?![\w.])", "a decimal needs a decimal point", r"\0.0")
    mentioned = [each for each in symbols if each.name in wording]
    for name in (each.name for each in mentioned if each.kind == "record"):
        yield Habit(
            r"\{ *(\w+:[^{}]*?) *\}",
            "braces create a map; construct a record with its name",
            rf"{name}(\1)",
        )
    for name in (each.name for each in mentioned if each.kind == "enum"):
        yield Habit(
            '"(_+)"',
            "an enum case is not a string",
            lambda case, name=name: f"{name}.{case[0].upper()}{case[1:]}",
        )


def _is_outermost(masked: str, span: Span, at: int) -> bool:
    """Return whether the `/` at an offset is the last operation of the expression in ``span``."""
    span = _with_parentheses(masked, span)
    if not span.start <= at < span.end:
        return False
    before, after = (
        _top_level(part) for part in (masked[span.start : at], masked[at + 1 : span.end])
    )
    # It is not the last in `f(a / b)` or `c + a / b`, nor if another operator follows, as in `a / b * c`.
    is_inside_or_added = re.search(r"[(\[]|\w *[-+]", before)
    return not is_inside_or_added and not re.search(r"[-+*/%]", after)


def _with_parentheses(masked: str, span: Span) -> Span:
    """Extend the span of an expression to balance its parentheses: the span of ``(a + b) * c`` starts at `a`."""
    (start, end), unpaired = span, _top_level(masked[slice(*span)])
    for _ in range(unpaired.count(")")):
        start = max(0, masked.rfind("(", 0, start))
    for _ in range(unpaired.count("(")):
        end = masked.find(")", end) + 1 or end
    return Span(start, end)


def _top_level(code: str) -> str:
    """Replace each pair of brackets, and what it holds, with a name."""
    while (shorter := re.sub(r"[(\[][^()\[\]]*[)\]]", "x", code)) != code:
        code = shorter
    return code


def _candidate_fixes(
    source: Source, masked: str, diagnostic: Diagnostic, symbols: Sequence[Symbol]
) -> Iterator[tuple[Diagnostic, Fix]]:
    """Yield candidate fixes, the most specific first, each with the diagnostic to report if it works."""
    for fix in _step_before(source, diagnostic):
        yield replace(diagnostic, fixes=(fix,)), fix
    for fix in _other_names(diagnostic, symbols):
        yield replace(diagnostic, fixes=(fix,)), fix

    habits = [*_habit_fixes(source, masked, diagnostic, symbols)]
    yield from ((improved, fix) for improved, fix in habits if fix.safe)
    # Next come the checker's own fixes. If it suggests a name that is otherwise unused, point at its declaration, which
    # may be the one with the typo.
    suggested = diagnostic.label.word if isinstance(diagnostic.label, Suggestion) else ""
    declared = [each.span for each in symbols if each.name == suggested and _is_unused(each)]
    labels = diagnostic.labels or tuple(
        Label(span, f"`{suggested}` is declared here") for span in declared[:2]
    )
    yield from ((replace(diagnostic, labels=labels), fix) for fix in diagnostic.fixes)
    yield from ((improved, fix) for improved, fix in habits if not fix.safe)

    # For an assignment to an immutable variable, a label points at the declaration. If that is a `let`, try `var`.
    for label in diagnostic.labels:
        at = label.span.start
        if source.text.endswith("let ", 0, at):
            fix = Fix(
                "declare it with `var`", (Edit(Span(at - len("let "), at - len(" ")), "var"),)
            )
            yield replace(diagnostic, fixes=(fix,)), fix
    yield from _declaration_fixes(source, diagnostic, symbols, suggested)


def _is_unused(symbol: Symbol) -> bool:
    """Return whether the only occurrence of a symbol is its declaration."""
    return len({*symbol.uses}) == 1


def _other_names(diagnostic: Diagnostic, symbols: Sequence[Symbol]) -> Iterator[Fix]:
    """Yield a fix that renames a symbol with all its uses, if the diagnostic asks for another name."""
    if not diagnostic.needs_new_name:
        return
    for symbol in symbols:
        if symbol.span == diagnostic.span:
            edits = tuple(Edit(use, f"{symbol.name}_") for use in sorted({*symbol.uses}))
            yield Fix(f"rename it to `{symbol.name}_`", edits)


def _habit_fixes(
    source: Source, masked: str, diagnostic: Diagnostic, symbols: Sequence[Symbol]
) -> Iterator[tuple[Diagnostic, Fix]]:
    """Yield the candidates for the habits of other languages at a diagnostic."""
    at = diagnostic.span.start
    if masked[at : at + 1] == "_":
        # The error is inside a string. An interpolation such as "{a.b}" is code, so unmask it for the patterns.
        start, end = source.text.rfind("{", 0, at), source.text.find("}", at) + 1
        if 0 <= start < end and diagnostic.code != _MALFORMED_STRING:
            masked = masked[:start] + source.text[start:end] + masked[end:]
    patterns = [*MEANING, *_literals(diagnostic, symbols)]
    for start, end, message, new, _, safe in find_habits(patterns, source.text, masked, at):
        if new == "//" and not _is_outermost(masked, diagnostic.span, start):
            continue  # Turning the `/` of `a / b * c` into `//` would round an intermediate result.
        if new is not None and new != source.text[start:end]:
            fix = Fix(message, (minimal_edit(start, source.text[start:end], new),), safe)
            yield replace(diagnostic, label=message, labels=(), help=(), fixes=(fix,)), fix


def _declaration_fixes(
    source: Source, diagnostic: Diagnostic, symbols: Sequence[Symbol], suggested: str
) -> Iterator[tuple[Diagnostic, Fix]]:
    """Yield the candidates for an unknown name whose typo is in a declaration, which would then be unused."""
    name = re.match(r"[\w.]*", source.text[slice(*diagnostic.span)])[0]  # type: ignore[index]
    if diagnostic.code not in _UNKNOWN or not name:
        return
    unused = [
        each
        for each in symbols
        if _is_unused(each) and each.name[0].isupper() == name[:1].isupper()
    ]

    def unlikelihood(symbol: Symbol) -> tuple[int, bool, int]:
        # This is 1 for a similarity above 0.7, and otherwise 0.
        is_similar = round(similarity(name, symbol.name) - 0.2)
        is_normally_unused = symbol.kind in ("workflow", "query")
        distance = abs(symbol.span.start - diagnostic.span.start)
        return -is_similar, is_normally_unused, distance

    unused.sort(key=unlikelihood)
    for symbol in unused[:RENAMED_MAX]:
        # For a workflow, first try to change the use, and only then the declaration.
        if symbol.kind == "workflow":
            fix = Fix(f"write `{symbol.name}`", (Edit(diagnostic.span, symbol.name),))
            label = Label(symbol.span, "this one is declared")
            yield replace(diagnostic, labels=(label,), fixes=(fix,)), fix
        fix = Fix(f"rename it to `{name}`", (Edit(symbol.span, name),))
        label = Label(symbol.span, f"this is never used; should it be `{name}`?")
        # Renaming any unused declaration may happen to compile. Offer it as a fix only if the checker found the two
        # names similar.
        fixes = (fix,) if symbol.name == suggested else ()
        yield replace(diagnostic, label="not declared", labels=(label,), fixes=fixes), fix

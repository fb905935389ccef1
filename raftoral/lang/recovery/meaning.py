"""Improves the checker's diagnostics by testing fixes: drops those that fail, and merges errors with one fix."""

from __future__ import annotations

import re
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Edit, Fix, Label, Meant, inner_edit, likeness
from raftoral.lang.fixing import applied
from raftoral.lang.node import changed, node
from raftoral.lang.recovery.habits import MEANING, Habit, found_in, masked
from raftoral.lang.source import Source, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.symbols import Symbol

_UNKNOWN: Final = ("RWF0201", "RWF0203")
RENAMED_MAX: Final = 6
STEPS_MAX: Final = 3
"""The most fixes that are chained in one line for one diagnostic."""


def taught(
    source: Source,
    reports: Sequence[Diagnostic],
    symbols: Sequence[Symbol],
    reports_of: Callable[[str], Sequence[Diagnostic] | None],
) -> Iterator[Diagnostic]:
    """Yield the improved diagnostics of a source.

    ``reports_of`` checks a candidate text. It returns None if the text does not parse or the budget is used up.
    """
    left = [one for one in reports if one.severity == "error"]
    left.sort(key=lambda one: (one.span.start, one.code == "RWF0121"))  # RWF0121 is less specific.
    yield from (one for one in reports if one.severity != "error")
    known = {_key(source, one) for one in reports if _counts(one)}
    judge, quiet = _Judge(source, known, symbols, reports_of), masked(source.text)
    while left:
        one = left.pop(0)
        best, cured = judge.best(one, quiet)
        # One declaration fixes all uses of an undefined name, but each `self` needs its own fix.
        is_undeclared = source.text[one.span.start : one.span.end] != "self"
        same = [
            each
            for each in left
            if _key(source, each) in cured
            or (each.span == one.span and each.code != one.code)
            or (is_undeclared and each.code in _UNKNOWN and each.message == one.message)
        ]
        left = [each for each in left if each not in same]
        more = (Label(each.span, "and here") for each in same[:3] if each.message == one.message)
        yield changed(best, labels=(*best.labels, *more))


def _counts(one: Diagnostic) -> bool:
    """Return whether a diagnostic disqualifies a fix that causes it: an error, or an always-fails warning."""
    return one.severity == "error" or one.code == "RWF0508"


@node
class _Judge:
    """Tests fixes on a source. ``known`` holds the keys of its existing errors."""

    source: Source
    known: set[object]
    symbols: Sequence[Symbol]
    reports_of: Callable[[str], Sequence[Diagnostic] | None]

    def best(self, one: Diagnostic, quiet: str) -> tuple[Diagnostic, set[object]]:
        """Return the diagnostic with the fix that resolves the most errors and adds none, and the errors resolved."""
        best = changed(one, label=str(one.label), fixes=()) if one.fixes else one
        cured: set[object] = set()
        halfway = []
        for better, fix in _tries(self.source, quiet, one, self.symbols):
            if (after := self._after(fix)) is None or _key(self.source, one) in after:
                continue
            if not after.keys() <= self.known:
                halfway += [(better, fix)] * (fix in better.fixes)
            elif len(self.known - after.keys()) > len(cured):
                best, cured = better, self.known - after.keys()
                if not after or one.code not in _UNKNOWN:
                    break
        for better, fix in () if cured else halfway[:2]:
            if (whole := self._completed(one, fix, STEPS_MAX - 1)) is not None:
                return changed(better, fixes=(whole,)), self.known - (
                    self._after(whole) or {}
                ).keys()
        for fix in () if cured else _conversions(self.source, one):
            if (after := self._after(fix)) is not None and after.keys() < self.known:
                return changed(best, fixes=(fix,)), self.known - after.keys()
        return best, cured

    def _after(self, fix: Fix) -> dict[object, Diagnostic] | None:
        """Return the errors that remain after a fix, keyed by original line number and message."""
        other = Source("", applied(self.source.text, [fix])[0])
        if (reports := self.reports_of(other.text)) is None:
            return None
        first = self.source.place(fix.edits[0].span.start)[0]
        added = len(other.starts) - len(self.source.starts)
        found: dict[object, Diagnostic] = {}
        for each in filter(_counts, reports):
            line = other.place(each.span.start)[0]
            found[line if line <= first else max(first, line - added), each.message] = each
        return found

    def _completed(self, one: Diagnostic, fix: Fix, steps: int) -> Fix | None:
        """Combine a fix with fixes for the errors that it uncovers in its line. Returns None if any remain."""
        after = self._after(fix)
        if after is None or _key(self.source, one) in after:
            return None
        new = [each for key, each in after.items() if key not in self.known]
        if not new:
            return fix
        other = Source("", applied(self.source.text, [fix])[0])
        line = self.source.place(one.span.start)[0]
        if not steps or {other.place(each.span.start)[0] for each in new} != {line}:
            return None
        tries = (
            each
            for better, each in _tries(other, masked(other.text), new[0], ())
            if each in better.fixes
        )
        for more in islice(tries, 3):
            text = Source("", applied(other.text, [more])[0]).line(line)
            edit = inner_edit(self.source.starts[line - 1], self.source.line(line), text)
            if whole := self._completed(one, Fix(f"write `{text.strip()}`", (edit,)), steps - 1):
                return whole
        return None


def _conversions(source: Source, one: Diagnostic) -> Iterator[Fix]:
    """Yield fixes that convert a value to the expected type."""
    types = re.search(r" is ([\w<>, ]+)\??, not ([\w<>, ]+)$", one.message)
    value = source.text[slice(*one.span)]
    if one.code != "RWF0210" or types is None or value.count("(") != value.count(")"):
        return
    wanted, found = types.groups()
    is_read = wanted.startswith(("timestamp", "duration", "money", "decimal"))
    for before, after, applies in (
        (f"decode({wanted}, ", ")", found == "json" or (found == "string" and is_read)),
        ("whole(", ")", (wanted, found) == ("int", "decimal")),
        ("text(", ")", wanted == "string" and found in ("int", "decimal", "duration", "timestamp")),
        ("[", "]", wanted == f"list<{found}>"),
    ):
        if applies:
            edits = (
                Edit(Span(at, at), text) for at, text in zip(one.span, (before, after), strict=True)
            )
            yield Fix(f"write `{before}...{after}`", tuple(edits))


def _step_before(source: Source, one: Diagnostic) -> Iterator[Fix]:
    """Yield the fix that moves a `now()` out of an expression into its own step."""
    number = source.place(one.span.start)[0]
    line, start = source.line(number), one.span.start
    indent = line[: len(line) - len(line.lstrip())]
    if whole := re.fullmatch(r"let( +\w+ *= *)[\w.]*[nN]ow\(\)", line.strip()):
        edit = inner_edit(source.starts[number - 1], line, f"{indent}compute{whole[1]}now()")
        yield Fix("make it a step", (edit,))
    elif source.text.startswith("now()", start) and not line.lstrip().startswith(
        ("while", "query")
    ):
        earlier = source.text.count("now()", 0, start)
        name, at = f"now{earlier + 1 if earlier else ''}", source.starts[number - 1] + len(indent)
        step = Edit(Span(at, at), f"compute {name} = now()\n{indent}")
        yield Fix("make it a step", (step, Edit(Span(start, start + 5), name)))


def _key(source: Source, one: Diagnostic) -> object:
    return source.place(one.span.start)[0], one.message


def _literals(one: Diagnostic, symbols: Sequence[Symbol]) -> Iterator[Habit]:
    """Yield rewrites that give a literal the type that the diagnostic mentions."""
    said = f"{one.message} {one.label}"
    for code in re.findall(r"money<(\w+)>", said)[:1]:
        yield Habit(r"(?<![\w.])\d[\d.]*+(?!\w)", "an amount ends in its currency", rf"\0{code}")
    if "decimal" in said:
        yield Habit(r"(?<![\w.])\d+(?![\w.])", "a decimal has a point", r"\0.0")
    for name in (each.name for each in symbols if each.kind == "record" and each.name in said):
        yield Habit(
            r"\{ *(\w+:[^{}]*?) *\}",
            "braces make a map; a record is made by its name",
            rf"{name}(\1)",
        )
    for name in (each.name for each in symbols if each.kind == "enum" and each.name in said):
        yield Habit(
            '"(_+)"',
            "a case is no text",
            lambda case, name=name: f"{name}.{case[0].upper()}{case[1:]}",
        )


def _tries(
    source: Source, quiet: str, one: Diagnostic, symbols: Sequence[Symbol]
) -> Iterator[tuple[Diagnostic, Fix]]:
    """Yield candidate fixes, each with the diagnostic to report if it works."""
    yield from ((changed(one, fixes=(fix,)), fix) for fix in _step_before(source, one))
    for each in symbols if "another name" in one.message else ():
        if each.span == one.span:
            edits = tuple(Edit(use, f"{each.name}_") for use in sorted({*each.uses}))
            fix = Fix(f"call it `{each.name}_`", edits)
            yield changed(one, fixes=(fix,)), fix
    habits = []
    if (
        quiet[one.span.start : one.span.start + 1] == "_"
    ):  # Unmask a string interpolation, which is code.
        start, end = (
            source.text.rfind("{", 0, one.span.start),
            source.text.find("}", one.span.start) + 1,
        )
        quiet = (
            quiet[:start] + source.text[start:end] + quiet[end:]
            if 0 <= start < end and one.code != "RWF0007"
            else quiet
        )
    for start, end, says, new, _, safe in found_in(
        [*MEANING, *_literals(one, symbols)], source.text, quiet, one.span.start
    ):
        if new is not None and new != source.text[start:end]:
            fix = Fix(says, (inner_edit(start, source.text[start:end], new),), safe)
            habits.append((changed(one, label=says, labels=(), help=(), fixes=(fix,)), fix))
    yield from (each for each in habits if each[1].safe)
    meant = one.label.word if isinstance(one.label, Meant) else ""
    declared = [each.span for each in symbols if each.name == meant and len({*each.uses}) == 1]
    labels = one.labels or tuple(
        Label(each, f"`{meant}` is declared here") for each in declared[:2]
    )
    yield from ((changed(one, labels=labels), fix) for fix in one.fixes)
    yield from (each for each in habits if not each[1].safe)
    for at in (
        each.span.start for each in one.labels if source.text.endswith("let ", 0, each.span.start)
    ):
        fix = Fix("declare it with `var`", (Edit(Span(at - 4, at - 1), "var"),))
        yield changed(one, fixes=(fix,)), fix
    # The typo may be in a declaration instead, which would then be unused.
    name = re.match(r"[\w.]*", source.text[slice(*one.span)])[0]  # type: ignore[index]
    unused = [
        each
        for each in symbols
        if len({*each.uses}) == 1 and each.name[0].isupper() == name[:1].isupper()
    ]
    unused.sort(
        key=lambda each: (
            -round(likeness(name, each.name) - 0.2),
            each.kind in ("workflow", "query"),
            abs(each.span.start - one.span.start),
        )
    )
    for each in unused[:RENAMED_MAX] if one.code in _UNKNOWN and name else ():
        if each.kind == "workflow":
            fix = Fix(f"write `{each.name}`", (Edit(one.span, each.name),))
            label = Label(each.span, "this one is declared")
            yield changed(one, labels=(label,), fixes=(fix,)), fix
        fix = Fix(f"call it `{name}`", (Edit(each.span, name),))
        label = Label(each.span, f"nothing uses this; is it meant to be `{name}`?")
        yield (
            changed(
                one,
                label="not declared",
                labels=(label,),
                fixes=(fix,) if each.name == meant else (),
            ),
            fix,
        )

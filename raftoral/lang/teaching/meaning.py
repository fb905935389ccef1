"""Improves the reports of the checker by trying fixes: one that fails is not offered, and what one cures is one report."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Edit, Fix, Label, Meant, inner_edit, likeness
from raftoral.lang.fixing import applied
from raftoral.lang.node import changed
from raftoral.lang.source import Source, Span
from raftoral.lang.teaching.habits import MEANING, Habit, found_in, masked

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.symbols import Symbol

_UNKNOWN: Final = ("RWF0201", "RWF0203")
RENAMED_MAX: Final = 6


def taught(
    source: Source,
    reports: Sequence[Diagnostic],
    symbols: Sequence[Symbol],
    errors_of: Callable[[str], list[Diagnostic] | None],
) -> Iterator[Diagnostic]:
    """Yield the reports for a source. ``errors_of`` checks another text; None if that does not parse, or no time is left."""
    left = [one for one in reports if one.severity == "error"]
    left.sort(key=lambda one: (one.span.start, one.code == "RWF0121"))  # The other one says more.
    yield from (one for one in reports if one.severity != "error")
    known, quiet = {_key(source, one) for one in left}, masked(source.text)
    while left:
        one = best = left.pop(0)
        if one.fixes:
            best = changed(one, label=str(one.label), fixes=())
        cured: set[object] = set()
        for better, fix in _tries(source, quiet, one, symbols):
            text = applied(source.text, [fix])[0]
            if (errors := errors_of(text)) is not None:
                other = Source("", text)
                after = {_key(other, each) for each in errors}
                if after <= known - {_key(source, one)} and len(known - after) > len(cured):
                    best, cured = better, known - after
                    if not after:
                        break
        # One declaration mends all uses of a name; each `self` has to be mended in its place.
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


def _key(source: Source, one: Diagnostic) -> object:
    return source.place(one.span.start)[0], one.message


def _literals(one: Diagnostic, symbols: Sequence[Symbol]) -> Iterator[Habit]:
    """Yield how a literal gets a type that the report names."""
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
    """Yield changes, each with the report to give if it works."""
    habits = []
    if quiet[one.span.start : one.span.start + 1] == "_":  # The hole of a text holds code.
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
    # The mistake may be in a declaration: one that nothing uses.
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

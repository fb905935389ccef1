"""Reading a source: parse it and check it, with everything there is to say about it.

The half of `compile` that tools need: it knows neither how runs are evaluated nor what is stored.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.lang import deprecated
from raftoral.lang.check.program import Program
from raftoral.lang.diagnostics import Diagnostic, Diagnostics, Enough
from raftoral.lang.node import changed, node
from raftoral.lang.parse import bounded, explained, parse
from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.lang import ast
    from raftoral.lang.check.trials import Trial
    from raftoral.lang.definitions import Mention
    from raftoral.lang.ir import Unit
    from raftoral.lang.source import Span

TRIES_MAX: Final = 60
LETTERS_TRIED_MAX: Final = 200_000
"""How many changed texts are checked to find the causes of errors, and how long they are together."""


@node
class Read:
    """What a source says: its units (none if anything must be corrected), tests, and the reports.

    ``sources`` are the files that it imports, by their path from its own folder, ``types`` those of
    its values, by where their names are declared. ``file`` is None if the text
    does not parse.
    """

    units: tuple[Unit, ...]
    trials: tuple[Trial, ...]
    sources: Mapping[str, Source]
    diagnostics: Diagnostics
    file: ast.File | None
    types: Mapping[Span, str]
    mentions: list[Mention]


def read(source: Source, load: Callable[[str], Source | None] | None = None) -> Read:
    """Return what a clean source says; ``load`` gives the files that it imports, by their path."""
    found = checked(source, load)
    if (found.file is not None and not found.diagnostics.has_errors) or not bounded(
        source, Diagnostics()
    ):
        return found
    from raftoral.lang.symbols import Index
    from raftoral.lang.teaching.meaning import taught

    tries = iter(range(min(TRIES_MAX, LETTERS_TRIED_MAX // max(1, len(source.text)))))
    is_heavy = any(one.code in ("RWF0218", "RWF0403", "RWF0404") for one in found.diagnostics.all())
    is_heavy |= len(found.diagnostics) * len(source.text) > 2 * LETTERS_TRIED_MAX

    def errors_of(text: str) -> list[Diagnostic] | None:
        if is_heavy or next(tries, None) is None:
            return None
        again = checked(Source(source.path, text), load)
        errors = [one for one in again.diagnostics.all() if one.severity == "error"]
        return None if again.file is None else errors

    def judge(text: str) -> set[int] | None:
        errors = errors_of(text)
        return (
            None
            if errors is None
            else {
                text.count("\n", 0, one.span.start) + 1 for one in errors if one.code != "RWF0232"
            }
        )

    symbols = [] if found.file is None or is_heavy else Index(found.file, found.mentions).symbols
    better = Diagnostics()
    with suppress(Enough):
        for one in explained(source, judge).reports or taught(
            source, found.diagnostics.all(), symbols, errors_of
        ):
            better.add(one)
    return changed(found, diagnostics=better)


def checked(source: Source, load: Callable[[str], Source | None] | None) -> Read:
    """Return `read` without the search for causes: a text that does not parse may have no report."""
    found = _checked(source, Program(load or _nothing))
    if warnings := deprecated.needless_tests(found.diagnostics.all()):
        earlier = _checked(source, Program(load or _nothing, narrows_variables=False))
        if not earlier.diagnostics.has_errors:
            for one in warnings:
                earlier.diagnostics.add(one)
            return earlier
    return found


def _checked(source: Source, program: Program) -> Read:
    diagnostics = Diagnostics()
    file = None
    with suppress(Enough):
        file = parse(source, diagnostics, explain=False)
        if file is not None:
            for one in deprecated.warnings(file, source):
                diagnostics.add(one)
            program.check(file, source, diagnostics)
    return Read(
        program.units,
        program.trials,
        program.sources,
        diagnostics,
        file,
        program.types,
        program.mentions,
    )


def _nothing(path: str) -> None:
    return None

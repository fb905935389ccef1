"""All valid `.rwf` sources of the repository, and their tokens."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftoral.lang import grammar
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.source import Source
from raftoral.system.assets import asset
from tests.lang.programs import EFFECTS, FAILING

if TYPE_CHECKING:
    from collections.abc import Iterator

HERE = Path(__file__).parent


@functools.cache
def formatted(text: str) -> str | None:
    """Return the canonical text, or None for a text that does not parse."""
    return format_source(Source("x.rwf", text).clean(), Diagnostics())


def sources() -> Iterator[tuple[str, str]]:
    """Every text of this project, by a name for people."""
    yield "effects", EFFECTS
    yield "failing", FAILING
    for folder in (asset("workflows"), asset("grammar"), HERE, HERE.parent / "repl"):
        for path in sorted({*folder.rglob("*.rwf")} - {*folder.glob("mistakes/*")}):
            yield f"{path.parent.name}/{path.stem}", re.sub(r" *###.*", "", path.read_text())
    readme = (asset("grammar") / "README.md").read_text()
    for number, text in enumerate(re.findall(r"```rwf\n(.*?)```", readme, re.DOTALL)):
        yield f"reference {number}", text


@functools.cache
def corpus() -> dict[str, str]:
    """Return the texts that parse, by name. That takes a second, so no module calls it at import."""
    return {name: text for name, text in sources() if formatted(text) is not None}


def for_each(cases, *, in_ci_every=1):
    """Turn a law that takes a name into a test, with a subtest for each name in ``cases()``.

    With ``in_ci_every=5``, CI takes every fifth name, and the release set takes the others.
    """
    parts = ["ci"]
    if in_ci_every > 1:
        parts.append(pytest.param("others", marks=pytest.mark.release))

    def decorate(law):
        @pytest.mark.parametrize("part", parts)
        def test(subtests, part):
            assert cases()
            for number, name in enumerate(cases()):
                if (number % in_ci_every == 0) == (part == "ci"):
                    with subtests.test(name):
                        law(name)

        test.__doc__ = law.__doc__
        return test

    return decorate


@functools.cache
def parser() -> Any:
    """Return one parser for all tests: making one takes longer than most of them."""
    return grammar.build(None)


def read_tokens(text: str) -> list[Any]:
    """Return the tokens of a text as the parser reads them."""
    return list(parser().parse_interactive(text, start="start").iter_parse())

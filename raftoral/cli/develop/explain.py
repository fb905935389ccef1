"""The `explain` command: describe a diagnostic code, with a wrong and a right example."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.cli.shared.options import refuse

if TYPE_CHECKING:
    from raftoral.lint.codes import Explanation


def explain(
    code: Annotated[
        str | None, typer.Argument(metavar="[CODE]", help="A code, such as RWF0201 or RPY03.")
    ] = None,
) -> None:
    """Explain a diagnostic code of the compiler or linter.

    Without CODE, list all codes.
    """
    from raftoral.lang.pages import pages
    from raftoral.lint.codes import explanations

    # The pages for the codes of our workflow language `.rwf`, and for those of the linter of Python workflows.
    rwf, python = pages(), explanations()
    if code is None:
        titles = {page.code: page.title for page in rwf.values()}
        titles |= {page.code: page.title for page in python.values()}
        for known, title in titles.items():
            print(f"{known:<8}  {title}")
        return
    upper_code = code.upper()
    if upper_code in rwf:
        _show(rwf[upper_code].text)
    elif upper_code in python:
        _show(_to_markdown(python[upper_code]))
    else:
        from raftoral.lang.diagnostics import did_you_mean

        hint = did_you_mean(upper_code, [*rwf, *python], "`raftoral explain` lists them")
        refuse(f"unknown code {code}; {hint}")


def _to_markdown(explanation: Explanation) -> str:
    wrong, right = (f"```python\n{text}\n```" for text in (explanation.wrong, explanation.right))
    heading = f"# {explanation.code}: {explanation.title}"
    return f"{heading}\n\n{explanation.why}\n\n## Wrong\n\n{wrong}\n\n## Right\n\n{right}\n"


def _show(text: str) -> None:
    if not sys.stdout.isatty():
        print(text, end="")
        return
    from raftoral.cli.shared import render

    render.markdown(text)

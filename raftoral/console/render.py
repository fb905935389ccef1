"""Render the web console's Jinja templates, and define the helpers that they call.

All text is autoescaped, except the diagram of a workflow, which is already escaped.
"""

from __future__ import annotations

import asyncio
from functools import cache, lru_cache
from hashlib import sha256
from itertools import groupby
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import jinja2

from raftoral.advice.wording import plural
from raftoral.console import actions, pages, reading
from raftoral.convert import to_json
from raftoral.interface import canary_views, explanations
from raftoral.interface.operations.base import BY_NAME
from raftoral.interface.operations.grants import targets_of
from raftoral.interface.views import HOLDS_LISTED_MAX
from raftoral.lang.lexer import pieces
from raftoral.replay import topic_ids
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.interface.views import SourceView, WorkflowView

_HERE: Final = Path(__file__).parent
_CSS_CLASSES: Final = {"keyword": "k", "string": "s", "number": "n", "comment": "c"}


@cache
def load_assets() -> dict[str, bytes]:
    """Return the style sheet, the icon and the scripts, by name."""
    return {each.name: each.read_bytes() for each in sorted((_HERE / "static").iterdir())}


async def render_page(page: str, variables: Mapping[str, Any]) -> str:
    """Return the HTML of a page.

    Every page needs the variables ``base`` (the prefix of URLs), ``reader`` (the viewer's permissions), ``query``,
    ``now``, ``nodes`` and ``live`` (whether this updates an open page). The variable ``template`` selects another
    template than that of the page's name.
    """
    parts, last_sleep = [], perf_counter()
    template = _environment().get_template(f"{variables.get('template', page)}.html")
    for part in template.generate(variables, page=page):
        parts.append(part)
        # The console shares its process with the node, whose thread needs the GIL many times for each commit. So after
        # each 0.3 ms of rendering, pause for 2 ms.
        if perf_counter() - last_sleep > 0.0003:
            await asyncio.sleep(0.002)
            last_sleep = perf_counter()
    return "".join(parts)


@cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(_HERE / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.filters |= {
        "segment": actions.segment,
        "took": explanations.duration_text,
        "plural": plural,
    }
    environment.filters |= {
        "number": "{:,}".format,
        "percent": "{:.2%}".format,
        "instant": instant_of,
        "json": lambda value: to_json(value).decode(),
    }
    environment.globals.update(
        words=explanations,
        actions=actions,
        pages=pages,
        reading=reading,
        need=lambda operation: BY_NAME[operation].spec.need(),
        targets_of=targets_of,
        topic_ids=topic_ids,
        highlight=highlight,
        functions=functions,
        bars=bars,
        HOLDS_LISTED_MAX=HOLDS_LISTED_MAX,
        query_string=query_string,
    )
    environment.globals["canaries"] = canary_views
    # Asset URLs end in this digest, so that browsers reload the assets when they change.
    environment.globals["stamp"] = sha256(b"".join(load_assets().values())).hexdigest()[:8]
    return environment


def query_string(query: Mapping[str, str], **changes: object) -> str:
    """Return the query string for a link that changes some filters and returns to the first page."""
    merged = {**query, "after": "", **changes}
    return "?" + urlencode({name: value for name, value in merged.items() if value})


def bars(columns: str) -> Iterator[tuple[int, int, str]]:
    """Yield (start, length, letter) for each bar in a step's timeline. In a short history, each event is a bar.

    ``columns`` has one letter for each column of the timeline: "." no event, "o" a result or a variable's new value,
    "r" a failed attempt, "x" a failure, and "b" any other event.
    """
    start = 0
    # In a long timeline, neighbouring columns with the same letter merge into one bar.
    for letter, group in (
        groupby(columns) if len(columns) > 40 else zip(columns, columns, strict=True)
    ):
        length = len([*group])
        if letter != ".":
            yield start, length, letter
        start += length


def functions(workflow: WorkflowView) -> list[WorkflowView | SourceView]:
    """Return the sources to show for a workflow: its own, and those of its helper functions.

    The source of a background task has only its signature. If the viewer may see the whole function, that is among the
    helpers, at the same file and line, and so replaces the signature.
    """
    sources: list[WorkflowView | SourceView] = [workflow, *workflow.helpers]
    return [*{(each.file, each.first_line): each for each in sources}.values()]


@lru_cache(32)
def highlight(source: str, kind: str) -> list[list[tuple[str, str]]]:
    """Return the lines of a source for syntax highlighting, each as a list of (CSS class, text)."""
    # First give each character its class. A token may span lines, so group the characters line by line afterwards.
    classes = [""] * len(source)
    for start, text, token_kind, _ in pieces(source, python=kind == "python"):
        classes[start : start + len(text)] = [_CSS_CLASSES.get(token_kind, "")] * len(text)
    lines, offset = [], 0
    for line in source.rstrip("\n").split("\n"):
        runs = groupby(range(offset, offset + len(line)), classes.__getitem__)
        lines.append([(style, "".join(source[n] for n in span)) for style, span in runs])
        offset += len(line) + 1
    return lines

"""Builds the site: the documents in their own folders, so that links work in both, and a generated reference."""

from __future__ import annotations

import argparse
import inspect
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import fields, is_dataclass
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

from typer.main import get_command

from raftoral.api.app import ENDPOINTS
from raftoral.cli import root
from raftoral.interface import canary_views, views, worker_views
from raftoral.interface.operations import responses
from raftoral.runtime.settings import SETTINGS
from tests.docs import api_pages, moved, site_pages
from tests.docs.check import ROOT
from tests.packaging.dist import use_the_index

if TYPE_CHECKING:
    from collections.abc import Iterator

UNSEARCHED = (
    "docs/README.md",
    "docs/reference/README.md",
    "grammar/codes/RWF*.md",
    "docs/design/*.md",
    "docs/reference/upgrades.md",
    "reference/types.md",
    "tests/README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
)
"""Lists of links, single codes, and pages about earlier releases or for contributors.

They would crowd out those that users look for. The index of the codes is searched.
"""


def _doc(thing: object) -> str:
    """Return a docstring as Markdown."""
    return (inspect.getdoc(thing) or "").replace("``", "`").replace("::\n", ":\n")


def types() -> Iterator[str]:
    """Yield the paragraphs about requests and responses."""
    yield "# Requests and responses"
    kinds = [
        kind
        for module in (views, canary_views, worker_views, responses)
        for _, kind in inspect.getmembers(module, is_dataclass)
        if kind.__module__ == module.__name__
    ]
    for kind in (*kinds, *dict.fromkeys(each.body for each in ENDPOINTS if each.body)):
        hints = get_type_hints(kind)
        lines = "".join(f"{each.name}: {_type(hints[each.name])}\n" for each in fields(kind))
        yield from (f"## {kind.__name__}", _doc(kind), f"```python\n{lines}```" * bool(lines))


def _type(hint: Any) -> str:
    return re.sub(r"\b(?:raftoral[\w.]*|typing)\.", "", inspect.formatannotation(hint))


def http_api() -> Iterator[str]:
    """Yield the paragraphs about every endpoint."""
    yield "# HTTP API"
    yield (
        "Send JSON, with `Authorization: Bearer TOKEN`. "
        "A node's `/openapi.json` also has the schemas of your workflows."
    )
    for each in ENDPOINTS:
        facts = [f"- Scopes: {each.scopes or 'none'}"]
        facts += [f"- Query: {', '.join(f'`{name}`' for name, _ in each.query)}"] * bool(each.query)
        for word, kind in (("Body", each.body), ("Response", each.response)):
            if is_dataclass(kind):
                facts.append(f"- {word}: [{kind.__name__}](types.md#{kind.__name__.lower()})")
        yield from (
            f"## `{each.method} {each.path}`",
            each.summary,
            each.description,
            "\n".join(facts),
        )


def all_commands() -> Iterator[tuple[str, Any]]:
    """Yield every command and subcommand with its words."""
    for name in root._COMMANDS:
        command = get_command(root.app_for([name])).commands[name]
        yield f"raftoral {name}", command
        for word, inner in getattr(command, "commands", {}).items():
            yield f"raftoral {name} {word}", inner


def commands() -> Iterator[str]:
    """Yield the help of every command."""
    yield "# Commands"
    for words, command in all_commands():
        context = command.context_class(command, info_name=words, terminal_width=88)
        yield from (f"## {words}", f"```text\n{command.get_help(context)}\n```")


def settings() -> Iterator[str]:
    """Yield the paragraphs about every setting."""
    yield "# Settings"
    yield "An option goes before a variable, and a variable before a line in the TOML file of `--config`."
    for each in SETTINGS:
        default = f"; default `{each.default}`" if each.default else ""
        yield from (f"## {each.name}", f"`{each.option}`, `{each.variable}`{default}", each.help)


def add_playground(built: Path, source: Path) -> None:
    """Copy the playground into the site and link to it, if it is built. Only its build needs Node.js."""
    if built.exists():
        shutil.copytree(built, source / "playground")
        index = source / "playground/index.html"
        index.write_text(index.read_text().replace('"reference.txt"', '"../grammar/index.html"'))
        page = source / "docs/start/playground.md"
        link = "**[Open the playground](../../playground/index.html)**"
        page.write_text(page.read_text().replace("<!-- link to the built playground -->", link))


def llms_txt(nav: list[Any], source: Path) -> str:
    """Return the index of the pages for language models, in the format of llmstxt.org."""

    def links(entry: Any) -> Iterator[str]:
        if isinstance(entry, str):
            title = re.search(r"(?m)^# (.*)", (source / entry).read_text())[1]
            is_expanded = entry.startswith(api_pages.FOLDER)  # Its source has only directives.
            yield f"- [{title}]({entry.removesuffix('md') + 'html' if is_expanded else entry})"
        else:
            for each in entry.values() if isinstance(entry, dict) else entry:
                yield from links(each)

    parts = ["# Raftoral", "> Durable workflows inside the processes of a Python application."]
    for entry in nav:
        heading = next(iter(entry)) if isinstance(entry, dict) else "Overview"
        parts += [f"## {heading}", "\n".join(links(entry))]
    return "\n\n".join(parts) + "\n"


def rwf_codes() -> Iterator[str]:
    """Yield the index of the codes of `raftoral check`."""
    yield "# Codes of `.rwf`"
    pages = sorted((ROOT / "grammar/codes").glob("RWF*.md"))
    titles = (each.read_text().partition("\n")[0].removeprefix("# ") for each in pages)
    yield "\n".join(
        f"- [{title}](../grammar/codes/{page.name})"
        for page, title in zip(pages, titles, strict=True)
    )


def redirects() -> str:
    """Return the configuration that leads from earlier addresses to the present ones."""
    # A page's redirect appends the reader's anchor, so it cannot have one of its own.
    found = {
        f"docs/{old}": f"docs/{new if '#' in old else new.partition('#')[0]}"
        for old, new in moved.moves().items()
    }
    one_page = "reference/python_api.md"
    found[one_page] = f"{api_pages.FOLDER}/README.md"
    for entry in api_pages.entries():
        page = f"{api_pages.FOLDER}/{entry.page}.md"
        for name in ("", *entry.attributes()):
            anchor = f"{entry.path}.{name}".rstrip(".")
            found[f"{one_page}#{anchor}"] = (
                f"{page}#{anchor if name in entry.members() else entry.path}"
            )
    lines = (
        f"{json.dumps(os.path.normpath(old))} = {json.dumps(os.path.normpath(new))}"
        for old, new in found.items()
    )
    return "\n[project.plugins.redirects.redirect_maps]\n" + "\n".join(lines) + "\n"


def prepare_pages(source: Path) -> None:
    """Add the API's entries and the links to them, and take some pages out of the search."""
    unsearched = {page for pattern in UNSEARCHED for page in source.glob(pattern)}
    for page in {*source.glob("docs/**/*.md"), *unsearched}:
        if page in unsearched:
            page.write_text(f"---\nsearch:\n  exclude: true\n---\n\n{page.read_text()}")
        elif page.parent == source / api_pages.FOLDER:
            page.write_text(api_pages.expanded(page))
        else:
            page.write_text(api_pages.with_links(page, source))


def add_search(source: Path) -> None:
    """Add our search, and lunr, which MkDocs distributes, to the theme."""
    theme = source.parent / "theme"
    shutil.rmtree(theme, ignore_errors=True)
    shutil.copytree(ROOT / "tests/docs/theme", theme)
    lunr = files("mkdocs") / "contrib/search/templates/search/lunr.js"
    (theme / "lunr.js").write_bytes(lunr.read_bytes())


def main() -> int:
    """Build `build/site`; a warning is a failure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--for-index", action="store_true", help="install from the index, not from a clone"
    )
    arguments = parser.parse_args()
    source = ROOT / "build" / "pages"
    shutil.rmtree(source, ignore_errors=True)
    for name in ("docs", "grammar", "workflows", "deploy", "repl"):
        left_out = shutil.ignore_patterns(
            "__pycache__", "raftoral_repl", "node_modules", "playground"
        )
        shutil.copytree(ROOT / name, source / name, ignore=left_out)
    shutil.copytree(
        ROOT / "tests/harness/sim/transcripts", source / "tests/harness/sim/transcripts"
    )
    for page in (*ROOT.glob("*.md"), ROOT / "tests/README.md"):
        shutil.copy(page, source / page.relative_to(ROOT))
    shutil.copy(ROOT / "raftoral/console/static/icon.svg", source)
    if arguments.for_index:
        use_the_index(source)
    add_playground(ROOT / "build" / "playground", source)
    add_search(source)
    (source / "reference").mkdir()
    for write in (types, http_api, commands, settings, rwf_codes):
        (source / "reference" / f"{write.__name__}.md").write_text("\n\n".join(write()) + "\n")
    prepare_pages(source)
    site_pages.add_link_targets(ROOT, source)
    (source.parent / "zensical.toml").write_text(
        (ROOT / "docs/zensical.toml").read_text() + redirects()
    )
    zensical = Path(sys.executable).with_name("zensical")
    if code := subprocess.call([zensical, "build", "--clean", "--strict"], cwd=source.parent):
        return code
    site = source.parent / "site"
    if missing := api_pages.without_text(site):
        raise SystemExit(f"the API reference has no text for {', '.join(missing)}")
    for page in source.rglob("*.md"):
        shutil.copy(page, site / page.relative_to(source))
    nav = tomllib.loads((ROOT / "docs/zensical.toml").read_text())["project"]["nav"]
    (site / "llms.txt").write_text(llms_txt(nav, source))
    site_pages.copy_only_commands(site)
    site_pages.unescape_pipes(site)
    if faults := [*site_pages.faults(site)]:
        raise SystemExit("\n".join(faults))
    return 0


if __name__ == "__main__":
    sys.exit(main())

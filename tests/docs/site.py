"""Builds the site: the documents in their own folders, so that links work in both, and a generated reference."""

from __future__ import annotations

import inspect
import json
import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import fields, is_dataclass
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

from typer.main import get_command

import raftoral
from raftoral.api.app import ENDPOINTS
from raftoral.cli import root
from raftoral.interface import canary_views, views, worker_views
from raftoral.interface.facade import Calls
from raftoral.interface.operations import responses
from raftoral.runtime.settings import SETTINGS
from tests.docs.check import ROOT
from tests.golden import public

if TYPE_CHECKING:
    from collections.abc import Iterator


def _doc(thing: object) -> str:
    """Return a docstring as Markdown."""
    return (inspect.getdoc(thing) or "").replace("``", "`").replace("::\n", ":\n")


def documented_names() -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each entry of the API reference. Deprecated names have their own page."""
    for module in public.MODULES:
        for name in public.names_of(module):
            is_repeated = module == "raftoral.errors" and name in raftoral.__all__
            is_deprecated = module == "raftoral" and name not in dir(raftoral)
            if not (is_repeated or is_deprecated):
                yield module, name


def omitted_members(name: str) -> list[str]:
    """Return the members of a class that are plumbing, or that the entry of `Node` describes."""
    if name in ("BlockingNode", "Client", "AsyncClient"):
        return [each for each in dir(Calls) if not each.startswith("_")]
    return public.PLUMBING.get(name, "").split()


def python_api() -> Iterator[str]:
    """Yield a directive of mkdocstrings for every public name."""
    yield "# Python API"
    yield "`BlockingNode`, `Client` and `AsyncClient` have the methods of `Node`."
    for module, names in groupby(documented_names(), lambda each: each[0]):
        yield f"## {module}"
        for _, name in names:
            omitted = "|".join(["_.*", *omitted_members(name)])
            options = {
                "filters": [f"!^({omitted})$"],
                "merge_init_into_class": not public.is_returned(name),
            }
            yield f"::: {module}.{name}\n    options: {json.dumps(options)}"


def undocumented(page: str) -> list[str]:
    """Return the public names, methods and properties that the built API reference lacks."""
    expected = []
    for module, name in documented_names():
        expected.append(f"{module}.{name}")
        thing = None if module in public.NEEDS_SETTINGS else public.found(f"{module}:{name}")
        for base in getattr(thing, "__mro__", ()):
            expected += [
                f"{module}.{name}.{member}"
                for member, value in vars(base).items()
                if base.__module__.startswith("raftoral")
                and (inspect.isfunction(value) or isinstance(value, property))
                and not (member.startswith("_") or member in omitted_members(name))
            ]
    return sorted({*expected} - {*re.findall(r'id="(.*?)"', page)})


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
        page = source / "docs/start/playground.md"
        link = "**[Open the playground](../../playground/index.html)**"
        page.write_text(page.read_text().replace("<!-- link to the built playground -->", link))


def llms_txt(nav: list[Any], source: Path) -> str:
    """Return the index of the pages for language models, in the format of llmstxt.org."""

    def links(entry: Any) -> Iterator[str]:
        if isinstance(entry, str):
            title = (source / entry).read_text().partition("\n")[0].removeprefix("# ")
            # The source of that page has only directives.
            yield f"- [{title}]({entry.replace('python_api.md', 'python_api.html')})"
        else:
            for each in entry.values() if isinstance(entry, dict) else entry:
                yield from links(each)

    parts = ["# Raftoral", "> Durable workflows inside the processes of a Python application."]
    for entry in nav:
        heading = next(iter(entry)) if isinstance(entry, dict) else "Overview"
        parts += [f"## {heading}", "\n".join(links(entry))]
    return "\n\n".join(parts) + "\n"


def main() -> int:
    """Build `build/site`; a warning is a failure."""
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
    add_playground(ROOT / "build" / "playground", source)
    (source / "reference").mkdir()
    for write in (python_api, types, http_api, commands, settings):
        (source / "reference" / f"{write.__name__}.md").write_text("\n\n".join(write()) + "\n")
    shutil.copy(ROOT / "docs/zensical.toml", source.parent)
    zensical = Path(sys.executable).with_name("zensical")
    if code := subprocess.call([zensical, "build", "--clean", "--strict"], cwd=source.parent):
        return code
    site = source.parent / "site"
    if missing := undocumented((site / "reference/python_api.html").read_text()):
        raise SystemExit(f"the API reference lacks {', '.join(missing)}")
    for page in source.rglob("*.md"):
        shutil.copy(page, site / page.relative_to(source))
    nav = tomllib.loads((ROOT / "docs/zensical.toml").read_text())["project"]["nav"]
    (site / "llms.txt").write_text(llms_txt(nav, source))
    return 0


if __name__ == "__main__":
    sys.exit(main())

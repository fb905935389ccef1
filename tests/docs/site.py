"""Builds the site: the documents in their own folders, so that links work in both, and a generated reference."""

from __future__ import annotations

import inspect
import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

from typer.main import get_command

import raftoral
from raftoral import testing
from raftoral.api.app import ENDPOINTS
from raftoral.cli import root
from raftoral.runtime import canary_views, views, worker_views
from raftoral.runtime.operations import responses
from raftoral.runtime.settings import SETTINGS
from tests.docs.check import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator


def _doc(thing: object) -> str:
    """Return a docstring as Markdown."""
    return (inspect.getdoc(thing) or "").replace("``", "`").replace("::\n", ":\n")


def _signature(name: str, function: Any) -> str:
    whole = inspect.signature(function)
    parameters = [each for each in whole.parameters.values() if each.name != "self"]
    text = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(whole.replace(parameters=parameters)))
    text = text.replace("(/, ", "(")
    if len(text) > 80:
        text = re.sub(r"(^\(|,) ?(?=\*|\w+:)", "\\1\n    ", text)
    return f"```python\n{'async ' * inspect.iscoroutinefunction(function)}{name}{text}\n```"


def python_api() -> Iterator[str]:
    """Yield the paragraphs about every public name."""
    yield "# Python API"
    yield "`BlockingNode`, `Client` and `AsyncClient` have the methods of `Node`. They return [these types](types.md)."
    for module in (raftoral, testing):
        current = dir(module)  # It omits the deprecated names, which the upgrade page lists.
        for name in filter(current.__contains__, module.__all__):
            thing = getattr(module, name)
            yield f"## {'testing.' * (module is testing)}{name}"
            maker = thing.__init__ if inspect.isclass(thing) else thing
            if inspect.isfunction(maker):
                yield _signature(name, maker)
            yield (
                _doc(thing) if inspect.isclass(thing) or inspect.isfunction(thing) else f"`{thing}`"
            )
            if name == "Node":
                yield _doc(
                    next(each for each in thing.__mro__ if each.__module__.endswith("runtime.node"))
                )
            if inspect.isclass(thing) and name not in ("BlockingNode", "Client", "AsyncClient"):
                for method, function in inspect.getmembers(thing, inspect.isfunction):
                    if method[0] != "_":
                        yield from (
                            f"### {name}.{method}",
                            _signature(method, function),
                            _doc(function),
                        )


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
            yield f"- [{title}]({entry})"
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
    for page in source.rglob("*.md"):
        shutil.copy(page, site / page.relative_to(source))
    nav = tomllib.loads((ROOT / "docs/zensical.toml").read_text())["project"]["nav"]
    (site / "llms.txt").write_text(llms_txt(nav, source))
    return 0


if __name__ == "__main__":
    sys.exit(main())

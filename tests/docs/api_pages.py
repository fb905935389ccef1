"""Expands the pages of docs/api for the site, and links the other pages to their entries.

Such a page has a section with an example for each of its most used names. A comment lists further names, in order.
The remaining ones follow, on the page of their module or kind.
"""

import inspect
import json
import os
import re
from dataclasses import fields, is_dataclass
from functools import cache
from typing import NamedTuple

import raftoral
from raftoral.interface.facade import Calls, Run
from tests.docs.check import ROOT
from tests.golden import public

FOLDER = "docs/api"
REFUSALS = ("delay", "apply_async")
"""Members that exist only to correct a guess."""

_SECTION = re.compile(r"^## `(\w+)`\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
_CODE = re.compile(r"^```.*?^```|^#.*?$|<!--.*?-->|\[[^\]\n]*\]\([^)]*\)|`([^`\n]+)`", re.M | re.S)


class Entry(NamedTuple):
    """A public name, with its page and its example."""

    module: str
    name: str
    page: str
    example: str

    @property
    def path(self):
        """The dotted name, which is also its anchor."""
        return f"{self.module}.{self.name}"

    def value(self):
        """Return the object; None if only a Django project can import it."""
        if self.module in public.NEEDS_SETTINGS or self.path == "raftoral.django.node":
            return None
        return public.found(f"{self.module}:{self.name}")

    def attributes(self):
        """Return all public attributes of a class, with its fields."""
        value = self.value()
        if not isinstance(value, type):
            return []
        names = {
            *dir(value),
            *(each.name for each in (fields(value) if is_dataclass(value) else ())),
        }
        return sorted(name for name in names if not name.startswith("_"))

    def members(self):
        """Return the methods and properties that get entries, in the order of their source."""
        omitted = [*public.PLUMBING.get(self.name, "").split(), *REFUSALS]
        if self.name in ("BlockingNode", "Client", "AsyncClient"):
            omitted += dir(Calls)
        # The entries of `Node`, `Run` and `RunView` describe these.
        if self.name == "BlockingNode":
            omitted += ["schemas", "leave", "check_certificate", "failed"]
        elif self.name == "BlockingRun":
            omitted += dir(Run)
        elif self.name == "RunView":
            omitted.append("result")
        found = {
            name: None
            for base in getattr(self.value(), "__mro__", ())
            if base.__module__.startswith("raftoral")
            for name, member in vars(base).items()
            if inspect.isfunction(member)
            or isinstance(member, property | classmethod | staticmethod)
            if not (name.startswith("_") or name in omitted)
        }
        first = [
            name for name in ("start", "run", "signal", "update", "show", "list") if name in found
        ]
        return [*dict.fromkeys([*first, *found])]


def documented_names():
    """Yield the module and the name of each entry."""
    for module in public.MODULES:
        for name in public.names_of(module):
            is_repeated = module == "raftoral.errors" and name in raftoral.__all__
            if not is_repeated:
                yield module, name


def _default_page(module, name):
    if module.startswith("raftoral.testing"):
        return "testing"
    if module == "raftoral.types":
        return "types"
    if module not in ("raftoral", "raftoral.errors"):
        return "integrations"
    value = public.found(f"{module}:{name}")
    assert issubclass(value, BaseException), f"name {name} in a page of {FOLDER}"
    return "errors"


@cache
def entries():
    """Return all entries, in the order of their pages."""
    left, found = [*documented_names()], []
    for page in sorted((ROOT / FOLDER).glob("[a-z]*.md")):
        text = page.read_text()
        listed = "".join(re.findall(r"<!-- names: (.*) -->", text)).split()
        for name, example in (*_SECTION.findall(text), *((each, "") for each in listed)):
            module = next(module for module, each in left if each == name)
            left.remove((module, name))
            found.append(Entry(module, name, page.stem, example.strip()))
    return [*found, *(Entry(*each, _default_page(*each), "") for each in left)]


def _directive(path, **options):
    return f"::: {path}\n    options: {json.dumps({'members': False, **options})}"


def expanded(page):
    """Return a page with the entry of each of its names."""
    parts = [re.split(r"(?m)^(?:## |<!-- names)", page.read_text())[0].strip()]
    for entry in (each for each in entries() if each.page == page.stem):
        is_returned, value = public.is_returned(entry.name), entry.value()
        parts.append(_directive(entry.path, heading_level=2, merge_init_into_class=not is_returned))
        if entry.module != "raftoral":
            parts.append(f"Import it from `{entry.module}`.")
        if is_returned and is_dataclass(value):
            names = [f"`{each.name}`" for each in fields(value) if not each.name.startswith("_")]
            parts.append(f"Its fields are {', '.join(names)}.")
        parts.append(entry.example)
        parts += [_directive(f"{entry.path}.{name}", heading_level=3) for name in entry.members()]
    return "\n\n".join(filter(None, parts)) + "\n"


def with_links(page, root):
    """Return a page in which the first mention of each public name, and of each method of a node, is a link."""
    # A lowercase name such as `run` is also an ordinary word, or a command.
    targets = {each.name: (each.page, each.path) for each in entries() if each.name[0].isupper()}
    for each in entries():
        if each.name in ("durable", "activity"):
            targets[f"@{each.name}"] = each.page, each.path
        elif each.name in (
            "current_attempt",
            "run_version",
            "remember",
            "emit",
            "crash_at_every_event",
        ):
            targets[each.name] = each.page, each.path
        elif each.name == "Node":
            targets |= {
                f"node.{name}": (each.page, f"{each.path}.{name}") for name in each.members()
            }
    folder = os.path.relpath(root / FOLDER, page.parent)

    def link(match):
        if not match[1] or (target := targets.pop(match[1].partition("(")[0], None)) is None:
            return match[0]
        return f"[{match[0]}]({folder}/{target[0]}.md#{target[1]})"

    return _CODE.sub(link, page.read_text())


def without_text(site):
    """Return the entries that the built pages lack, repeat, or have without a description."""
    missing = []
    for entry in entries():
        html = (site / FOLDER / f"{entry.page}.html").read_text()
        for path in (entry.path, *(f"{entry.path}.{name}" for name in entry.members())):
            section = html.partition(f' id="{path}"')[2].partition('<div class="doc doc-object')[0]
            contents = section.partition('<div class="doc doc-contents')[2].partition("</div>")[0]
            if "<p>" not in contents or html.count(f' id="{path}"') > 1:
                missing.append(path)
    return missing

"""The folders whose packages a checkout builds into one distribution, as its ``pyproject.toml`` declares them.

A monorepo may build one wheel from ``apps/shop`` and ``libs/pricing``. Once it is installed, both are one project, and
the lint follows a workflow into both. It must do the same in the checkout (`raftoral.lint.modules`). Each build tool
has its own keys for these folders.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftoral.system.textfiles import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator


def source_folders(project: Path) -> list[Path]:
    """Return the declared folders. A missing or invalid file, which builds no wheel either, declares none."""
    try:
        tools = tomllib.loads(read_text(project / "pyproject.toml")).get("tool", {})
        return [(project / each).resolve() for each in _declared(tools)]
    except OSError, ValueError, TypeError, AttributeError:
        return []


def _declared(tools: dict[str, Any]) -> Iterator[str | Path]:
    """Yield the folders that the ``[tool]`` table declares for Poetry, Polylith, setuptools and Hatch."""
    yield from (each.get("from", "") for each in tools.get("poetry", {}).get("packages", ()))
    yield from _roots(tools.get("polylith", {}).get("bricks", {}))

    setuptools = tools.get("setuptools", {})
    if isinstance(packages := setuptools.get("packages"), dict):
        yield from packages.get("find", {}).get("where", ())
    folders = setuptools.get("package-dir", {})
    yield from _roots({folder: name.replace(".", "/") for name, folder in folders.items()})

    hatch = tools.get("hatch", {}).get("build", {})
    # The settings for the wheel override the general ones.
    hatch |= hatch.get("targets", {}).get("wheel", {})
    yield from (Path(each).parent for each in hatch.get("packages", ()))
    yield from hatch.get("dev-mode-dirs", ())
    yield from _roots(hatch.get("force-include", {}))
    sources = hatch.get("sources", ())
    yield from _roots(sources) if isinstance(sources, dict) else sources


def _roots(targets: dict[str, str]) -> Iterator[str]:
    """Yield the folders in which paths have the names that they get in the wheel.

    ``targets`` maps a path in the checkout to its path in the wheel. ``{"libs/pricing": "pricing"}`` gives "./libs". A
    path that the wheel renames gives nothing, since no folder has it under the imported name.
    """
    for source, target in targets.items():
        path, name = f"./{source}".rstrip("/"), f"/{target}".rstrip("/")
        if path.endswith(name):
            yield path.removesuffix(name)

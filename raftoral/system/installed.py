"""Which files belong to one project.

The check of a workflow's code follows its imports into the application, but not into libraries. In ``site-packages`` an
application lies among its libraries. Its code is its own package, and the files that the ``RECORD`` of the same
distribution lists. Anywhere else, all code that lies with the application is its own.
"""

from __future__ import annotations

import csv
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePath
from typing import Final

SITE_FOLDERS: Final = frozenset({"site-packages", "dist-packages"})
_PROJECT_MARKERS: Final = ("pyproject.toml", "setup.py", "setup.cfg", ".git")


def project_folder(file: Path) -> Path | None:
    """Return the root of the checkout that contains a file, or its ``site-packages``."""
    for folder in file.parents:
        if folder.name in SITE_FOLDERS or any(
            (folder / each).exists() for each in _PROJECT_MARKERS
        ):
            return folder
    return None


def search_folders(file: Path) -> list[Path]:
    """Return the folders to search for the imports of a file, innermost first.

    These are the enclosing folders that are not packages, up to the `project_folder`. Without one, only the first
    such folder is used.
    """
    project = project_folder(file)
    folders = [each for each in file.parents if not (each / "__init__.py").is_file()]
    return [each for each in folders if each.is_relative_to(project)] if project else folders[:1]


def is_same_distribution(home: str | PurePath, file: str | PurePath) -> bool:
    """Return whether the distribution that installed the file ``home`` also installed ``file``."""
    return PurePath(file) in _files_installed_with(Path(home))


@lru_cache(1024)
def _files_installed_with(home: Path) -> frozenset[PurePath]:
    """Return the Python files of the distribution that has installed ``home``; none if it is not installed."""
    site = next((folder for folder in home.parents if folder.name in SITE_FOLDERS), None)
    if site is not None:
        # Several distributions can share a top folder, as with a namespace package.
        for record in _records_of(site, home.relative_to(site).parts[0]):
            if home in record:
                return record
    return frozenset()


@lru_cache(64)
def _records_of(site: Path, top: str) -> list[frozenset[PurePath]]:
    """Return the Python files of each distribution that has installed the file or folder ``top``."""
    records: list[frozenset[PurePath]] = []
    for path in sorted(site.glob("*.dist-info/RECORD")):
        # A distribution whose ``RECORD`` cannot be read is skipped.
        with suppress(OSError, csv.Error):
            text = "\n" + path.read_text("utf-8", "replace")
            # Each line is ``path,hash,size``. Parse the file only if some path starts with ``top``.
            if any(f"\n{top}{end}" in text for end in "/\\,"):
                rows = filter(None, csv.reader(text.splitlines()))
                records.append(frozenset(site / row[0] for row in rows if row[0].endswith(".py")))
    return records

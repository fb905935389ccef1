"""Finds the folders `grammar` and `workflows`, in a checkout or in an installed wheel."""

from __future__ import annotations

from pathlib import Path


def asset(folder: str) -> Path:
    """Return the path of an asset folder.

    An installed wheel has a copy inside the package. In a checkout, the folder is next to the package.
    """
    package = Path(__file__).parents[1]
    packaged = package / "_assets" / folder
    return packaged if packaged.is_dir() else package.parent / folder

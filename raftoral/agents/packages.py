"""Distinguishes the application's packages from libraries, when both are installed in ``site-packages``.

An AI agent's stored results are found again by a *digest*, a hash of the objects that went into them. That digest
covers all attributes of the application's objects. Of a library's object it covers only the public scalars, since its
private state, such as a connection, changes between attempts. After ``pip install .``, as in a container, the
application lies among its libraries. Two of its objects that differ only in a private field would then get one digest.

So an installed package counts as the application's if it has the running activity, was installed from a directory,
requires Raftoral, or belongs to no *distribution*, which is what pip installs and records.
"""

from __future__ import annotations

import json
import re
from functools import cache
from importlib.metadata import Distribution, distributions
from pathlib import PurePath

from raftoral.replay.activity.context import attempt_context
from raftoral.replay.errors.frames import is_library
from raftoral.replay.rules import RELEASE_0_4


def is_own(module: str, file: str) -> bool:
    """Return whether a module belongs to the application."""
    if not is_library(module, file):
        return True
    # The context of the running activity, or None outside one. Its `rules` identify the release that started the run.
    context = attempt_context.get(None)
    # A run of release 0.4 or earlier has computed its digests as if all installed code were libraries. With other
    # digests, it would not find its stored results.
    if context is None or context.rules.number <= RELEASE_0_4.number:
        return False
    folders = (each for each in PurePath(file).parents if each.name.endswith("-packages"))
    # The file is in neither `site-packages` nor `dist-packages`, as with the standard library.
    if (folder := next(folders, None)) is None:
        return False
    activity_module = getattr(context.memory.activity, "__module__", None) or ""
    is_in_package_of_activity = module.partition(".")[0] == activity_module.partition(".")[0]
    # For `site-packages/shop/tools.py`, this is "shop".
    top = PurePath(file).relative_to(folder).parts[0]
    return is_in_package_of_activity or _is_application(str(folder), top)


@cache
def _is_application(folder: str, top: str) -> bool:
    """Return whether the file or directory ``top`` in ``folder`` was not installed as a library."""
    owners = [each for each in distributions(path=[folder]) if _provides(each, top)]
    # Several distributions can share a directory, and one library among them makes it a library's. If there is none at
    # all, the files were copied there, and `all` is true.
    return all(_is_from_directory(each) or _requires_raftoral(each) for each in owners)


def _provides(distribution: Distribution, top: str) -> bool:
    """Return whether a distribution has installed ``top``, a file or directory directly in ``site-packages``."""
    if record := distribution.read_text("RECORD"):
        # RECORD lists the installed files. A line starts with "shop/tools.py," or, for a single module, "shop.py,".
        lines = f"\n{record}"
        return f"\n{top}/" in lines or f"\n{top}," in lines
    # A package from Debian or the like may have no RECORD. Go by the names of its top-level modules, or else by its own
    # name: the distribution "My-Shop" provides `my_shop/` or `my_shop.py`.
    names = distribution.read_text("top_level.txt") or distribution.name or ""
    return top.partition(".")[0].lower() in names.lower().replace("-", "_").split()


def _is_from_directory(distribution: Distribution) -> bool:
    """Return whether a distribution was installed as by ``pip install .``."""
    # Conda builds its packages in that way, so its libraries would look like the application.
    is_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
    if is_conda:
        return False
    # This file says from where a distribution was installed (PEP 610). It has "dir_info" for a local directory.
    return "dir_info" in json.loads(distribution.read_text("direct_url.json") or "{}")


def _requires_raftoral(distribution: Distribution) -> bool:
    # Match a requirement such as "raftoral>=2" or "raftoral[agents]", but not another project, such as "raftoral-x".
    return any(re.match(r"(?i)raftoral(?![\w.-])", each) for each in distribution.requires or ())

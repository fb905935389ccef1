"""Extract the application's frames from a traceback, without locals, source text or private directories.

A call of an HTTP client fails ten frames deep in that library. The useful line is the application's own, and a history
stores only such frames, as in ``shop/pay.py:12 in charge``. Code is the application's *own* if it is not installed as a
library. But an application may be installed too, so the top-level package of the function that Raftoral has called
(``package``) always counts. So do the other packages that were installed with it, its *distribution*.
"""

from __future__ import annotations

import sys
from pathlib import PurePath
from traceback import walk_tb
from typing import TYPE_CHECKING, NamedTuple

from raftoral.system.installed import SITE_FOLDERS, is_same_distribution

if TYPE_CHECKING:
    from types import FrameType


class Frame(NamedTuple):
    """One stack frame. ``file`` is a path that starts at the top-level package."""

    file: str
    line: int | None
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}"


def is_library(module: str, file: str) -> bool:
    """Return whether a module is an installed package or part of the standard library."""
    installed = any(folder in file for folder in SITE_FOLDERS)
    return installed or module.partition(".")[0] in sys.stdlib_module_names


def entry_package(error: BaseException) -> str:
    """Return the package of the function that Raftoral called; empty if all frames are Raftoral's.

    That package counts as the application, even if it is installed among the libraries.
    """
    packages = (module_of(frame).partition(".")[0] for frame, _ in walk_tb(error.__traceback__))
    return next((each for each in packages if each not in ("raftoral", "raftoral_repl")), "")


def own_frames(error: BaseException, package: str) -> list[Frame]:
    """Return the frames of ``package`` and of all non-library code, outermost first."""
    frames = []
    for frame, line in walk_tb(error.__traceback__):
        if is_own_frame(frame, package):
            file = _package_relative_path(module_of(frame), frame.f_code.co_filename)
            frames.append(Frame(file, line, frame.f_code.co_name))
    return frames


def is_own_frame(frame: FrameType, package: str) -> bool:
    """Return whether a frame belongs to ``package``, to its distribution, or to code that is no library."""
    return is_own_module(module_of(frame), frame.f_code.co_filename, package)


def is_own_class(kind: type, package: str) -> bool:
    """Return whether a class is defined in the application's own code."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return is_own_module(kind.__module__, file or "", package)


def is_own_module(module: str, file: str, package: str) -> bool:
    """Return whether a module is the application's own. Raftoral never is, even when it runs from a source tree."""
    top = module.partition(".")[0]
    return top not in ("raftoral", "raftoral_repl") and (
        top == package or not is_library(module, file) or is_installed_with(package, file)
    )


def is_installed_with(package: str, file: str) -> bool:
    """Return whether a file belongs to the installed distribution of an imported package."""
    home = getattr(sys.modules.get(package), "__file__", None)
    return home is not None and is_same_distribution(home, file)


def module_of(frame: FrameType) -> str:
    """Return the name of a frame's module, even if it runs as ``__main__``."""
    spec = frame.f_globals.get("__spec__")
    return str(getattr(spec, "name", None) or frame.f_globals.get("__name__"))


def _package_relative_path(module: str, file: str) -> str:
    """Return a file's path without the directories above its package, which are private."""
    path, name = PurePath(file), module.replace(".", "/")
    known = (f"{name}.py", f"{name}/__init__.py")
    return next((each for each in known if path.as_posix().endswith(f"/{each}")), path.name)

"""Interpret the arguments that name code, without running any of it.

A *target* is ``FILE.py``, ``FILE.py:NAME``, ``MODULE:NAME``, ``FILE.rwf``, or a folder of `.rwf` files. `.rwf` is our
workflow language.

The second half of this module decides under which name a FILE.py is imported. /app/shop/flows.py may be the script
``flows``, or the module ``shop.flows``, whose *import root*, the folder that must be on ``sys.path``, is /app. The
file's own imports tell which is meant (`package_module`).
"""

from __future__ import annotations

import ast
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from raftoral.errors import UsageError
from raftoral.registry.pyproject import find_application
from raftoral.system.installed import search_folders


def is_python(target: str) -> bool:
    """Return whether a target names Python code."""
    if target.endswith(".py"):
        return True
    # MODULE:NAME or FILE.py:NAME. But the name of a `.rwf` file or of a folder may have a colon too.
    return (
        ":" in Path(target).name
        and not target.lower().endswith(".rwf")
        and not Path(target).exists()
    )


def split_target(target: str) -> tuple[str, str]:
    """Split a Python target into its file or module, and the name in it, which is empty for a bare file."""
    if target.endswith(".py"):
        return target, ""
    location, _, name = target.rpartition(":")
    return location, name


def rwf_files(path: Path) -> list[Path]:
    """Return the `.rwf` files below a folder, sorted and without hidden ones. Any other path stands for itself."""
    if not path.is_dir():
        return [path]
    return [
        file
        for file in sorted(path.rglob("*.rwf"))
        if not file.is_dir()
        and not any(part.startswith(".") for part in file.relative_to(path).parts)
    ]


def python_file(target: str) -> Path | None:
    """Return the source file of a Python target, or None if its module cannot be found."""
    location, _ = split_target(target)
    if location.endswith(".py"):
        return Path(location)
    top, *below = parts = location.split(".")
    if not all(part.isidentifier() for part in parts):
        return None
    # A *stem* is a place where the module may be, without a suffix: shop/flows stands for shop/flows/__init__.py and
    # for shop/flows.py. The project's folders come first, and then the installed package.
    stems = [root.joinpath(*parts) for root in import_roots(location)]
    with suppress(ImportError, ValueError):
        # Look up only the top-level name, since `find_spec` would import the packages of a dotted one.
        if top not in sys.stdlib_module_names and (spec := find_spec(top)):
            stems += (Path(each, *below) for each in spec.submodule_search_locations or ())
            # The target is the top-level module itself, which may be a single file.
            if spec.origin and not below:
                stems.append(Path(spec.origin).with_suffix(""))
    files = (file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py")))
    return next((file for file in files if file.is_file()), None)


def defines_name(target: str) -> bool:
    """Return whether the source of ``MODULE:NAME`` binds that name, or is too broken to tell."""
    from raftoral.lint.modules import read_module

    module, name = split_target(target)
    if not name.isidentifier() or (file := python_file(target)) is None:
        return False
    try:
        return name in read_module(file, module).names
    except OSError, SyntaxError, ValueError:
        return True


def import_roots(module: str) -> list[Path]:
    """Return the folders to search for a module before ``sys.path``.

    These are the current folder, as with ``python -m``, and for the package that ``[tool.raftoral]`` names, the
    project's folder and its ``src``.
    """
    roots = [Path.cwd()]
    # `find_application` reads ``[tool.raftoral]`` in the nearest pyproject.toml, whose `app` is a target. If that table
    # is invalid, ignore it: the caller has named its module, which may be found without it.
    with suppress(UsageError):
        application = find_application()
        if application:
            app_module, _ = split_target(application.app)
            if _top_name(app_module) == _top_name(module):
                roots += (application.root / "src", application.root)
    return roots


def _top_name(module: str) -> str:
    """Return ``shop`` for ``shop.orders.flows``."""
    return module.partition(".")[0]


def package_module(path: Path) -> tuple[Path, str] | None:
    """Return the import root and the dotted name of a file that imports from its own package.

    If /app/shop/flows.py has ``from shop import models`` or ``from . import models``, that is ``(Path("/app"),
    "shop.flows")``. Return None for any other file: it is a script, whose imports are found next to it.
    """
    # `from .. import models` has the level 2: it shows that two folders around the file are packages, even without
    # `__init__.py`. A relative import appears in `imported` as "".
    imported, level = _imports(path)
    root = package_root(path, level)
    if level:
        root = _namespace_root(path, root, imported)
    parts = path.relative_to(root).with_suffix("").parts
    top_package, has_relative_import = parts[0], "" in imported
    uses_package = has_relative_import or (
        top_package in imported and not _has_namesake(path, root)
    )
    # It is a script if it is in no package, or imports nothing from its package, or if a name such as flows.v2.py has a
    # dot, and so cannot be part of a module's name.
    if len(parts) == 1 or not uses_package or any("." in part for part in parts):
        return None
    return root, ".".join(parts).removesuffix(".__init__")


def _namespace_root(path: Path, root: Path, imported: set[str]) -> Path:
    """Return the import root for a file with relative imports, whose outer package may lack ``__init__.py``.

    Suppose that ``path`` is /app/shop/orders/flows.py, and orders/ has an ``__init__.py`` but shop/ has none. The
    caller's ``root`` is then /app/shop. If the file also has ``import shop.models``, or ``[tool.raftoral]`` names a
    module in ``shop``, return /app instead. Otherwise the file could be imported twice, as ``orders.flows`` and as
    ``shop.orders.flows``.
    """
    # The top-level packages that the file or pyproject.toml mentions.
    names = set(imported)
    with suppress(UsageError):
        if application := find_application():
            module, _ = split_target(application.app)
            if not module.endswith(".py"):
                names.add(_top_name(module))
    # The enclosing folders that are no packages, innermost first, up to the project's folder.
    for folder in search_folders(path):
        # The root can only move outwards.
        if not root.is_relative_to(folder):
            continue
        top_package = path.relative_to(folder).parts[0]
        if top_package in names and not _has_namesake(path, folder):
            return folder
    return root


def _has_namesake(path: Path, root: Path) -> bool:
    """Return whether importing the name of a file's top package would mean something else than that package.

    For shop/flows.py, that may be its neighbour shop/shop.py, or an installed ``shop`` that has no flows.py.
    """
    package, *below = path.relative_to(root).parts
    if (path.parent / f"{package}.py").is_file() or _is_package(path.parent / package):
        return True
    with suppress(ImportError, ValueError):
        # Something of that name is importable. It is this very package only if it contains the file. A namespace
        # package has no `origin`, and is not counted.
        if package.isidentifier() and (spec := find_spec(package)) and spec.origin:
            return not any(
                Path(each, *below).is_file() for each in spec.submodule_search_locations or ()
            )
    return False


def package_root(path: Path, level: int = 0) -> Path:
    """Return the folder above a file's packages, of which the innermost ``level`` need no ``__init__.py``."""
    root = path.parent
    while root != root.parent and (level > 0 or _is_package(root)):
        root, level = root.parent, level - 1
    return root


def _is_package(folder: Path) -> bool:
    # A project's top folder is no package, even if it has a stray `__init__.py`.
    is_project = (folder / "pyproject.toml").is_file()
    return folder.name.isidentifier() and (folder / "__init__.py").is_file() and not is_project


def _imports(path: Path) -> tuple[set[str], int]:
    """Return the top-level names that a file imports ("" for relative imports), and its highest relative level."""
    names: set[str] = set()
    level = 0
    for node in ast.walk(ast.parse(path.read_bytes(), str(path))):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            names.add("" if node.level else node.module or "")
            level = max(level, node.level)
    return {_top_name(name) for name in names}, level

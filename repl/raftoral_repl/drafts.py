"""Loads the *draft*, the file that the user is editing, and detects changes to it and to its imports.

When the user saves `order.py`, the debugger must run the new code without a restart. Python would return the cached
modules, so `Draft` removes the project's own modules from `sys.modules` and imports them again. Installed libraries
stay. A `.rwf` file, in Raftoral's own workflow language, is simply compiled again.

The result of a load is a `Code` for each workflow: the object through which the debugger runs that workflow, shows its
source and evaluates expressions, in either language.
"""

from __future__ import annotations

import importlib
import linecache
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftoral.errors import RaftoralError, UsageError
from raftoral.introspection import stored_attribute
from raftoral.lang.inspecting import Inspector
from raftoral.registry.apps import INSTALLED, files_of_error, load_code
from raftoral.registry.files import import_loader
from raftoral.registry.targets import is_python, python_file
from raftoral_repl.breakpoints import did_you_mean
from raftoral_repl.languages.python import Project, PythonCode
from raftoral_repl.languages.rwf import RwfCode, read_source

if TYPE_CHECKING:
    from raftoral.lang.source import Source
    from raftoral.registry.app import Registry
    from raftoral_repl.languages.base import Code


class Draft:
    """A `.rwf` or `.py` file. If loading fails, ``problem`` is the error and the last valid code stays in use.

    ``codes`` holds one `Code` per workflow version in the file. ``registry`` is set only for Python.
    ``modules`` are the user's modules that the session has imported, and each load replaces them. With ``reuses``, the
    first load keeps them, so that this file shares its classes with the code that is loaded already.
    """

    def __init__(self, spec: str, modules: dict[str, Any], *, reuses: bool = False) -> None:
        self.spec = spec
        """``FILE.rwf``, ``FILE.py[:NAME]`` or ``MODULE:NAME``."""
        self.path = source_path(spec)
        self.codes: list[Code] = []
        self.registry: Registry | None = None
        self.problem = ""
        self.has_tests = False
        self._expression_code: Code | None = None
        # The `_file_stamp` of each watched file, as of the last load.
        self._stamps: dict[str, object] = {}
        self._modules = modules
        self.load(reuses=reuses)

    @property
    def has_changed(self) -> bool:
        """Whether the file or one of its imports has changed since it was loaded."""
        return any(_file_stamp(file) != stamp for file, stamp in self._stamps.items())

    @property
    def code(self) -> Code:
        """Code in which expressions can be evaluated without a run."""
        if self._expression_code is None:
            raise UsageError(f"{self.path} has errors; fix and save it, or type `reload`")
        return self._expression_code

    def has_workflow(self, name: str) -> bool:
        """Return whether the file has any version of a workflow."""
        return any(each.definition.name == name for each in self.codes)

    def workflow(self, name: str, version: int = 0) -> Code:
        """Return the given version of a workflow, falling back to the newest."""
        versions = [each for each in self.codes if each.definition.name == name]
        if not versions:
            names = [each.definition.name for each in self.codes]
            available = f"; it has {', '.join(dict.fromkeys(names)) or 'none'}"
            raise UsageError(
                f"{self.path} has no workflow {name}{did_you_mean(name, names) or available}"
            )
        return max(versions, key=lambda c: (c.definition.version == version, c.definition.version))

    def load(self, *, reuses: bool = False) -> None:
        """Reload the file and its imports. An error sets ``problem`` and leaves the code unchanged."""
        # Take the stamps first, so that a save during the load counts as a change.
        self._stamps = {file: _file_stamp(file) for file in (self.path, *self._stamps)}
        try:
            if self.path.lower().endswith(".rwf"):
                self._load_rwf()
            else:
                self._load_python({**self._modules} if reuses else {})
        except RaftoralError as error:
            self.problem = str(error)
        except SystemExit as error:
            self.problem = f"{self.path} exits when it is imported: {error}"
        else:
            self.problem = ""

    def _load_rwf(self) -> None:
        """Compile the file, and watch each file that it imports."""
        read = import_loader(Path(self.path))

        def read_and_watch(path: str) -> Source | None:
            file = str(Path(self.path).parent / path)
            self._stamps[file] = _file_stamp(file)
            return read(path)

        # This compiles the file into *units*, one for each workflow.
        inspector = Inspector(read_source(self.path), read_and_watch)
        # The workflows of one file share this list, in which they find each other.
        family: list[Code] = []
        family += (RwfCode(inspector.of(unit), family) for unit in inspector.units)
        self.codes, self._expression_code = family, family[0] if family else RwfCode(inspector)
        self.has_tests = inspector.has_tests

    def _load_python(self, kept: dict[str, Any]) -> None:
        """Import the file and the user's modules afresh. On failure, put the previous modules back.

        ``kept`` is empty, or else has all of the user's modules that are loaded already. Those are then not imported
        again.
        """
        for name in () if kept else self._modules:
            _forget(name)
        importlib.invalidate_caches()
        linecache.checkcache()
        before = {**sys.modules}
        # Python validates cached bytecode by size and mtime in whole seconds, which can miss a quick edit.
        old_setting, sys.dont_write_bytecode = sys.dont_write_bytecode, True
        try:
            module, registry = load_code(self.spec)
            # `registry` has the file's workflows. A `Project` creates their `Code` objects, and caches their source.
            project = Project([*registry.workflows.values()], vars(module))
            codes: list[Code] = [project.code(each) for each in registry.workflows.values()]
        except BaseException as error:
            for name in user_modules(before):
                _forget(name)
            sys.modules.update(self._modules)
            # The error may be in an imported file. Watch that too, so that saving its fix reloads.
            for file in filter(_is_user_file, files_of_error(error)):
                self._stamps.setdefault(file, _file_stamp(file))
            raise
        finally:
            sys.dont_write_bytecode = old_setting
        self._modules.clear()
        self._modules.update(kept | user_modules(before))
        for file in (each.__file__ for each in self._modules.values()):
            project.lines(file)  # Cache the source now; it may change before it is shown.
            self._stamps.setdefault(file, _file_stamp(file))
        self.registry, self.codes = registry, codes
        self._expression_code = codes[0] if codes else PythonCode.without_workflow(project)


def user_modules(before: dict[str, Any]) -> dict[str, Any]:
    """Return the modules of the user's project that were imported since ``before``."""
    return {
        name: module
        for name, module in [*sys.modules.items()]
        if before.get(name) is not module and _is_user_file(stored_attribute(module, "__file__"))
    }


def source_path(spec: str) -> str:
    """Return the file that a target names, as the user would write it."""
    if spec.endswith(".py") or not is_python(spec) or (file := python_file(spec)) is None:
        return spec
    return str(file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file)


def _forget(name: str) -> None:
    """Remove a module, also from its package, where ``from package import module`` would still find it."""
    module = sys.modules.pop(name, None)
    parent, _, child = name.rpartition(".")
    package = sys.modules.get(parent)
    # A regular package is removed itself. A namespace package has no file, so it stays, with this attribute.
    is_namespace = package is not None and getattr(package, "__file__", None) is None
    if is_namespace and module is not None and getattr(package, child, None) is module:
        delattr(package, child)


def _is_user_file(file: str | None) -> bool:
    """Return whether a file belongs to the user's project, and neither to an installed package nor to the debugger."""
    return bool(file) and not str(file).startswith((*INSTALLED, str(Path(__file__).parent)))


def _file_stamp(file: str) -> object:
    """Return a value that changes when the file does; None if the file cannot be examined."""
    with suppress(OSError, ValueError):
        status = os.stat(file)  # noqa: PTH116
        return status.st_mtime_ns, status.st_size, status.st_ino
    return None

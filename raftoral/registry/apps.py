"""Load the application's registry from the file or module that `--app` names.

This is the only place that imports application code by name. The name comes from this process's command line,
never from a log entry or a peer.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import sysconfig
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError, UsageError

if TYPE_CHECKING:
    from types import ModuleType

    from raftoral.registry.app import Registry
    from raftoral.replay.effects import Workflow


def load_app(spec: str, prefix: str = "--app: ") -> Registry:
    """Return the registry named by ``FILE.py:NAME`` or ``MODULE:NAME``.

    A bare ``FILE.py`` means the file's only registry or, if it has none, a new registry of its workflows and
    activities. A file is loaded by path, with its folder on ``sys.path``. A module is imported with the current
    folder on ``sys.path``, as with ``python -m``.

    Raises `UsageError`, starting with ``prefix``, if the object is not found or is not a `Registry`, or if
    importing the module fails.
    """
    from raftoral.registry.app import Registry

    if spec.endswith(".py"):
        return _only_registry(_import_target(spec, prefix), spec, prefix)
    target, name, registry = _resolve_spec(spec, prefix)
    if not isinstance(registry, Registry):
        raise UsageError(
            f"{prefix}{name!r} in {target} is a {type(registry).__name__}; it must be a "
            "raftoral.Registry(workflows=[...], activities=[...])"
        )
    return registry


def _only_registry(module: ModuleType, spec: str, prefix: str) -> Registry:
    """Return a module's single registry or, if it has none, a new one with its workflows and activities."""
    from raftoral.registry.app import Registry
    from raftoral.replay.effects import Activity, Workflow

    members = {id(value): (name, value) for name, value in vars(module).items()}.values()
    registries = [(name, value) for name, value in members if isinstance(value, Registry)]
    if len(registries) > 1:
        choice = " or ".join(f"{spec}:{name}" for name, _ in registries)
        raise UsageError(f"{prefix}{spec} has more than one registry; write {choice}")
    if registries:
        return registries[0][1]
    return Registry(
        workflows=[value for _, value in members if isinstance(value, Workflow)],
        activities=[value for _, value in members if isinstance(value, Activity)],
    )


def load_workflows(spec: str) -> list[Workflow[Any, Any]]:
    """Return the workflows named by ``FILE.py:NAME`` or ``MODULE:NAME``, without linting them.

    ``NAME`` is a workflow or a registry. Raises `UsageError` like `load_app`.
    """
    from raftoral.registry.app import Registry, unchecked
    from raftoral.replay.effects import Workflow

    with unchecked():
        target, name, value = _resolve_spec(spec, "")
    if isinstance(value, Registry):
        return list(value.workflows.values())
    if isinstance(value, Workflow):
        return [value]
    raise UsageError(
        f"{name!r} in {target} is a {type(value).__name__}; it must be a workflow or a "
        "raftoral.Registry"
    )


def load_file(path: Path) -> ModuleType:
    """Execute a Python file and return its module. Raises `UsageError` if the file does not exist."""
    return _import_file(path, "")


def _resolve_spec(spec: str, prefix: str) -> tuple[str, str, object]:
    """Resolve ``FILE.py:NAME`` or ``MODULE:NAME`` to (file or module, name, object).

    Error messages start with ``prefix``, which names the command-line option.
    """
    target, colon, name = spec.rpartition(":")
    if not colon or not target or not name.isidentifier():
        raise UsageError(
            f"{prefix}write FILE.py:NAME or MODULE:NAME, such as app.py:registry, not {spec!r}"
        )
    module = _import_target(target, prefix)
    try:
        return target, name, getattr(module, name)
    except AttributeError:
        raise UsageError(f"{prefix}{target} has nothing named {name!r}") from None


def _import_target(target: str, prefix: str) -> ModuleType:
    """Import a module by file path or by name."""
    try:
        return (
            _import_file(Path(target), prefix)
            if target.endswith(".py")
            else _import_module(target, prefix)
        )
    except RaftoralError:
        raise
    except Exception as error:
        # The error is in the user's code, so report its location.
        raise UsageError(
            f"{prefix}{target} failed to import at {_error_location(error)}: {type(error).__name__}: {error}"
        ) from error


def source_folders() -> set[Path]:
    """Return the folders from which this process has imported the user's code."""
    files = (getattr(module, "__file__", None) for module in [*sys.modules.values()])
    return {Path(file).parent for file in files if file and not file.startswith(INSTALLED)}


def _error_location(error: Exception) -> str:
    """Return ``file:line`` of an error: the innermost frame outside installed packages."""
    if isinstance(error, SyntaxError):
        return f"{error.filename}:{error.lineno}"
    frames = traceback.extract_tb(error.__traceback__)
    user_frames = [frame for frame in frames if not frame.filename.startswith(INSTALLED)]
    frame = (user_frames or frames)[-1]
    return f"{frame.filename}:{frame.lineno}"


# File name prefixes of code that is not the user's.
INSTALLED: Final = (
    "<",  # The import system.
    str(Path(__file__).parents[1]),
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
)


def _import_file(path: Path, prefix: str) -> ModuleType:
    """Execute a file as a module, adding its folder to ``sys.path`` and the module to ``sys.modules``."""
    if not path.is_file():
        raise UsageError(f"{prefix}there is no file {path}")
    _add_to_path(path.resolve().parent)
    spec = importlib.util.spec_from_file_location(path.stem, path.resolve())
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    # Dataclasses and annotations look up their module in `sys.modules`.
    sys.modules[path.stem] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[path.stem]  # Do not cache a module that failed to load.
        raise
    return module


def _import_module(name: str, prefix: str) -> ModuleType:
    _add_to_path(Path.cwd())
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is not None and (name == error.name or name.startswith(f"{error.name}.")):
            raise UsageError(
                f"{prefix}there is no module {name!r} here; for a file, write its path: "
                f"{name.replace('.', '/')}.py:NAME"
            ) from None
        raise


def _add_to_path(folder: Path) -> None:
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))

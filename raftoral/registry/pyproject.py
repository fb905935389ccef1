"""Read ``[tool.raftoral]``, the table in pyproject.toml that names an application's code for the commands.

    [tool.raftoral]
    app = "shop.app:registry"
    workflows = ["flows"]

With this table, a command that needs the code can be run without arguments, from the project's folder or any below it.
``app`` names the Python workflows, and ``workflows`` those in `.rwf` files, Raftoral's own workflow language.
A third key, ``histories``, names the folder with recorded histories of runs.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftoral.advice.wording import did_you_mean, similar_names
from raftoral.errors import UsageError
from raftoral.system.textfiles import NotText, read_text

_KEYS: Final = ("app", "workflows", "histories")
_HEADER: Final = re.compile(r"^\W*tools?\W+raftoral\b", re.IGNORECASE | re.MULTILINE)
"""Finds the table's header, even a misspelt one, in a file that is not valid TOML."""
_APP: Final = re.compile(r"(?P<file>.+\.py)(?P<colon_and_name>:\w+)?|\w+(\.\w+)*:\w+")
"""The forms of ``app``: ``shop/app.py``, ``shop/app.py:registry`` or ``shop.app:registry``."""


class Application(NamedTuple):
    """The table's values. Its paths are usable from the current folder."""

    root: Path
    """The absolute path of the folder with pyproject.toml."""
    app: str
    """The Python registry, or empty."""
    workflows: tuple[str, ...]
    """`.rwf` files and folders."""
    histories: str
    """The folder of recorded histories."""

    @property
    def targets(self) -> list[str]:
        """All code of the application."""
        return [*filter(None, [self.app]), *self.workflows]


def find_application(start: Path | None = None) -> Application | None:
    """Return the table of the nearest pyproject.toml in or above ``start`` or the current folder, if it has one.

    Raises `UsageError` if the table is invalid.
    """
    cwd = start or Path.cwd()
    for depth, folder in enumerate((cwd, *cwd.parents)):
        if (folder / "pyproject.toml").is_file():
            # From the current folder, use a relative path such as ../pyproject.toml, which keeps messages short.
            relative = Path(*[".."] * depth)
            file = (folder if start else relative) / "pyproject.toml"
            # The nearest file decides, even if it has no such table. One further up may belong to another project.
            table = _read_table(file)
            return None if table is None else _validate(table, file)
    return None


def _read_table(file: Path) -> object:
    """Return the table, or None. Invalid TOML is an error only if the file seems to have our table."""
    # Imported here, so that it is loaded only if there is a file to read.
    import tomllib

    try:
        text = read_text(file)
        document = tomllib.loads(text)
    except OSError as error:
        raise UsageError(f"cannot read {file}: {error.strerror}") from None
    except NotText as error:
        raise UsageError(f"{file} {error}") from None
    # `tomllib` raises a `ValueError` for invalid TOML, and a `RecursionError` for values that are nested too deeply.
    except (ValueError, RecursionError) as error:
        if not _HEADER.search(text):
            return None
        raise UsageError(f"{file} is not valid TOML: {error}") from None
    return _find_table(document, file)


def _find_table(document: dict[str, Any], file: Path) -> object:
    """Return ``[tool.raftoral]`` from a parsed file, or None. Raises `UsageError` if its name seems misspelt."""
    # The entries of the first two levels by dotted name, such as "tool" and "tool.raftoral".
    tables = dict(document)
    for name, table in document.items():
        if isinstance(table, dict):
            tables.update({f"{name}.{key}": value for key, value in table.items()})
    if "tool.raftoral" in tables:
        return tables["tool.raftoral"]
    # A misspelt table would be ignored silently, so look for a similar name that has one of our keys.
    for name, table in tables.items():
        is_similar = similar_names(name.lower(), ["tool.raftoral", "raftoral"], cutoff=0.9)
        if is_similar and isinstance(table, dict) and table.keys() & _KEYS:
            raise UsageError(f"{file} has the table {name!r}; did you mean [tool.raftoral]?")
    return None


def _validate(table: Any, file: Path) -> Application:
    """Check the table of ``file``, and return its values. Raises `UsageError` for the first mistake."""
    where = f"[tool.raftoral] in {file}"
    if not isinstance(table, dict):
        raise UsageError(f"{where} must be one table, not a {type(table).__name__}")
    if unknown := table.keys() - _KEYS:
        key = min(unknown)
        hint = did_you_mean(key.lower(), _KEYS) or f"; its keys are {', '.join(_KEYS)}"
        raise UsageError(f"{where} has an unknown key {key!r:.60}{hint}")
    app = _app(table["app"], file.parent, f"`app` of {where}") if "app" in table else ""
    # This may be one path, or a list of them.
    listed = table.get("workflows", [])
    workflows = tuple(
        _workflows(each, file.parent, f"`workflows` of {where}")
        for each in (listed if isinstance(listed, list) else [listed])
    )
    if not app and not workflows:
        raise UsageError(f'{where} names no code; add app = "MODULE:NAME" or workflows = "FOLDER"')
    histories = _path(table.get("histories", "histories"), file.parent, f"`histories` of {where}")
    return Application(file.parent.resolve(), app, workflows, str(histories))


def _app(value: object, folder: Path, label: str) -> str:
    """Return the value of ``app``. A file's path is joined to ``folder``. ``label`` names the key in messages."""
    match = isinstance(value, str) and _APP.fullmatch(value)
    if not match:
        raise UsageError(
            f'{label} must be "MODULE:NAME" or "FILE.py", such as "shop.app:registry", not {value!r:.100}'
        )
    file, colon_and_name = match["file"], match["colon_and_name"]
    if not file:
        return match.group()
    if not (path := _path(file, folder, label)).is_file():
        raise UsageError(f"{label} names {file!r}, which is not a file")
    return f"{path}{colon_and_name or ''}"


def _workflows(value: object, folder: Path, label: str) -> str:
    """Return one item of ``workflows``, joined to ``folder``. It must exist."""
    path = _path(value, folder, label)
    if not (path.is_dir() or (path.suffix == ".rwf" and path.is_file())):
        raise UsageError(f"{label} names {value!r}, which is neither a folder nor a .rwf file")
    return str(path)


def _path(value: object, folder: Path, label: str) -> Path:
    """Return a value as a path from ``folder``. It need not exist."""
    if not (isinstance(value, str) and value and value == value.strip() and value.isprintable()):
        raise UsageError(f'{label} must be a path, such as "shop/files", not {value!r:.100}')
    # A path that was written on Windows must work on other systems too.
    return folder / value.replace("\\", "/")

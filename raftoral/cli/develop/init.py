"""The `init` command: write a new project from the files in ``templates/``."""

from __future__ import annotations

import json
import keyword
import os
import re
import sys
from enum import Enum
from pathlib import Path
from typing import Annotated, Final

import typer

from raftoral.cli.shared.options import fail, refuse

_TEMPLATES: Final = Path(__file__).parents[1] / "templates"
_CONDITIONS: Final = frozenset({"python", "rwf", "vendored", "remote", "index", "url"})
"""The markers of conditional lines.

A template's line that starts with ``{{rwf}}`` is only for that language.

The last four say how the project installs Raftoral: from a wheel that it commits (``vendored``), or from a ``remote``
source, which is an ``index`` or a ``url``.
"""

_RESERVED: Final = frozenset(
    {
        *("build", "dist", "histories", "src", "test", "tests"),
        *("anyio", "click", "fastapi", "mypy", "packaging", "pip", "pydantic", "pytest", "ruff"),
        *("aiohttp", "cronsim", "cryptography", "httpx2", "jinja2", "lark", "msgpack", "msgspec"),
        *("pygments", "raftoral", "rich", "rocksdict", "starlette", "typer", "uvicorn", "yarl"),
    }
)
"""The project's other folders, and packages that it needs, which a package of the same name would hide."""

_EXISTING_PROJECT: Final = (
    '. An existing project needs only the dependency, and a table [tool.raftoral] with app = "MODULE:registry" in '
    "its pyproject.toml. For files to copy, run `raftoral init` with a new folder"
)


class Language(Enum):
    """The language of the first workflow."""

    PYTHON = "python"
    RWF = "rwf"


def init(
    name: Annotated[
        Path, typer.Argument(metavar="NAME", help="The project's folder, which names its package.")
    ],
    language: Annotated[
        Language, typer.Option("--language", help="The language of the workflow.")
    ] = Language.PYTHON,
) -> None:
    """Create a project: a package with a workflow, an API and tests.

    It also has backups, a CI job and a Dockerfile. An existing AGENTS.md is kept. If any other of its files exists,
    nothing is written.
    """
    from raftoral.cli.shared.origin import FROM_INDEX, VENDORED_WHEEL, portable_requirement
    from raftoral.system.platforms import join_words

    # None if no other machine could install this Raftoral, as when it runs from a clone.
    requirement = portable_requirement()
    conditions = {language.value}
    vendor = join_words([sys.executable, "-m", "raftoral.cli.vendor"])
    commands = ['pip install -e ".[dev]"']
    if requirement is None:
        conditions.add("vendored")
        commands = [
            vendor,
            f'pip install {VENDORED_WHEEL} -e ".[dev]"',
        ]
    else:
        conditions |= {"remote", "index" if requirement == FROM_INDEX else "url"}
    values = {
        "package": _package_name(name),
        "requirement": json.dumps(requirement or FROM_INDEX, ensure_ascii=False),
        # The project's image and CI use this Python. The default storage engine depends on the version, and a developer
        # must be able to open production's data.
        "python_version": f"{sys.version_info.major}.{sys.version_info.minor}",
        "wheel": VENDORED_WHEEL,
        "install": commands[-1],
    }
    files = _render(name, language, conditions, values)
    if os.path.lexists(name / "AGENTS.md"):
        del files[name / "AGENTS.md"]
    if existing := _existing_paths(files):
        advice = _EXISTING_PROJECT if name / "pyproject.toml" in existing else ""
        refuse(f"nothing was written, because these exist: {', '.join(map(str, existing))}{advice}")
    _write(files)
    print(f"created {len(files)} files in {name}; README.md describes them. Next:\n")
    for command in (join_words(["cd", str(name)]), *commands, "raftoral dev"):
        print(f"  {command}")
    # An installation from --find-links leaves the same record as one from an index.
    if requirement == FROM_INDEX:
        print(
            "\nIf Raftoral came from --find-links and your index lacks it, run "
            f"`{vendor}` in the project, and add {VENDORED_WHEEL} to each `pip install`."
        )


def _package_name(folder: Path) -> str:
    """Return the package's name for a folder: ``my_shop`` for ``My-Shop``. Exits with 2 if it is unusable."""
    name = Path(os.path.abspath(folder)).name  # noqa: PTH100 - a link keeps its own name
    package = re.sub(r"[-_. ]+", "_", name).lower()
    if not re.fullmatch(r"[a-z]([a-z0-9_]{0,38}[a-z0-9])?", package):
        refuse(
            f"{name!r:.60} cannot name a package; use up to 40 ASCII letters, digits and hyphens, "
            "starting with a letter"
        )
    if keyword.iskeyword(package) or package in sys.stdlib_module_names or package in _RESERVED:
        refuse(f"Python or the project's tools use the name {package}; try {package}-app")
    return package


def _render(
    folder: Path, language: Language, conditions: set[str], values: dict[str, str]
) -> dict[Path, str]:
    """Return the text of each file, with each ``{{name}}`` replaced by its value."""
    # Lines that start with the marker of another condition, such as "{{rwf}}", are dropped. The markers of the true
    # conditions are replaced by nothing.
    others = tuple(f"{{{{{each}}}}}" for each in _CONDITIONS - conditions)
    values = values | dict.fromkeys(conditions, "")
    package = values["package"]
    files = {}
    for group in (_TEMPLATES / "common", _TEMPLATES / language.value):
        for template in sorted(group.rglob("*.tmpl")):
            path = template.relative_to(group).with_suffix("").as_posix()
            lines = template.read_text("utf-8").splitlines(keepends=True)
            text = "".join(line for line in lines if not line.startswith(others))
            # A template `dot-gitignore.tmpl` becomes `.gitignore`.
            target = folder / path.replace("dot-", ".").replace("package/", f"{package}/")
            files[target] = re.sub(r"\{\{(\w+)\}\}", lambda match: values[match[1]], text)
    return files


def _existing_paths(files: dict[Path, str]) -> list[Path]:
    """Return what exists in the place of a file, or of one of its folders."""
    folders = {folder for file in files for folder in file.parents if not os.path.isdir(folder)}  # noqa: PTH112
    return sorted(filter(os.path.lexists, (*files, *folders)))


def _write(files: dict[Path, str]) -> None:
    """Create all files, or none."""
    created: list[Path] = []
    try:
        for path, text in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("x", encoding="utf-8", newline="\n") as file:
                created.append(path)
                file.write(text)
    except OSError as error:
        for each in created:
            each.unlink()
        fail(f"cannot write {error.filename or path}: {error.strerror}")

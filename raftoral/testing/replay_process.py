"""The subprocess of `raftoral.testing.hash_seeds`: loads code by name and replays histories on it.

A workflow that iterates over a set of strings takes its steps in an order that depends on the process's hash seed. Its
replay succeeds in the process that ran it, and fails after a restart. Only a process with another ``PYTHONHASHSEED``
can show that. It gets the histories as files, and must import the workflow itself.
"""

from __future__ import annotations

import importlib
import json
import sys
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.replay.checking.divergence import render
from raftoral.replay.effects.tasks import workflows_among
from raftoral.testing.histories import find_divergence, generation_of, load

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.testing.histories import Code

DIVERGED: Final = 3
"""The exit code if the code diverges from a history."""

SCRIPT: Final = "__main__"
"""The module name of a file that was run as a script."""

_SCRIPT_COPY: Final = "__replayed_main__"
"""The name under which a script is loaded here, so that its ``if __name__`` block does not run."""

is_loading: ContextVar[bool] = ContextVar("is_loading", default=False)
"""Whether this process exists to replay. It must not start another, which would load the same code."""


@dataclass(frozen=True, slots=True)
class CodeLocation:
    """The location of the code: an application's registry, or a workflow in a module.

    If all fields are empty, each history replays on the `.rwf` code stored in it.

    ``app`` names the application to load. Otherwise the workflow ``name`` and ``version`` is looked up in
    ``module``, which is loaded from ``file`` if it cannot be imported. ``package`` resolves the relative imports of
    a script.
    """

    app: str = ""
    module: str = ""
    file: str = ""
    name: str = ""
    version: int = 0
    package: str = ""


def main(argv: Sequence[str]) -> int:
    """Replay histories and return the exit code. ``argv`` is the code's locations as JSON, then the paths.

    A folder holds the histories of one test run, of which only the first that diverges is reported.
    """
    is_loading.set(True)
    locations = [CodeLocation(**each) for each in json.loads(argv[0])]
    code = {(each.name, each.version): _load_code(each) for each in locations}
    diverged = False
    for path in map(Path, argv[1:]):
        for file in sorted(path.iterdir()) if path.is_dir() else [path]:
            view = load(file)
            # Use the workflow that the history names, or else the application, whose key has no name and no version.
            difference = find_divergence(
                view, code.get((view.name, view.version), code.get(("", 0)))
            )
            if difference is not None:
                diverged = True
                run = f" (run {view.run_id}, generation {generation_of(view)})"
                which = run if path.is_dir() else ""
                report = "\n".join(render(difference))
                print(f"the code diverges from the history {path.stem}{which}\n{report}\n")  # noqa: T201
                break
    return DIVERGED if diverged else 0


def _load_code(where: CodeLocation) -> Code:
    """Return the registry or the workflow at a location; None if the histories contain their own code."""
    from raftoral.registry.apps import load_app, load_file

    if where.app:
        return load_app(where.app)
    if not where.module:
        return None
    try:
        module = (
            _load_script(where) if where.module == SCRIPT else importlib.import_module(where.module)
        )
    except ModuleNotFoundError:
        module = load_file(Path(where.file))
    for value in workflows_among(vars(module).values()):
        if value.name == where.name and where.version in value.versions:
            return value.declared
    raise UsageError(
        f"importing {where.file} defines no workflow {where.name} version {where.version}; "
        'define it at module level, outside `if __name__ == "__main__":`'
    )


def _load_script(where: CodeLocation) -> ModuleType:
    """Execute the calling process's script as a module, once."""
    if _SCRIPT_COPY not in sys.modules:
        module = sys.modules[_SCRIPT_COPY] = ModuleType(_SCRIPT_COPY)
        module.__file__, module.__package__ = where.file, where.package
        source = Path(where.file).read_bytes()
        exec(compile(source, where.file, "exec", dont_inherit=True), vars(module))  # noqa: S102 - the user's script
    return sys.modules[_SCRIPT_COPY]

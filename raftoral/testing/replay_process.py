"""The subprocess of `raftoral.testing.hash_seeds`: loads code by name and replays histories on it."""

from __future__ import annotations

import importlib
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.replay.divergence import render
from raftoral.replay.effects import Workflow
from raftoral.testing.histories import find_divergence, load

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.testing.histories import Code

DIVERGED: Final = 3
"""The exit code if the code diverges from a history."""


@dataclass(frozen=True, slots=True)
class CodeLocation:
    """The location of the code: an application's registry, or a workflow in a module.

    If all fields are empty, each history replays on the `.rwf` code stored in it.

    ``app`` names the application to load. Otherwise the workflow ``name`` and ``version`` is looked up in
    ``module``, which is loaded from ``file`` if it cannot be imported.
    """

    app: str = ""
    module: str = ""
    file: str = ""
    name: str = ""
    version: int = 0


def main(argv: Sequence[str]) -> int:
    """Replay histories and return the exit code. ``argv`` is the code's location as JSON, then the files."""
    code = _load_code(CodeLocation(**json.loads(argv[0])))
    diverged = False
    for path in argv[1:]:
        difference = find_divergence(load(path), code)
        if difference is not None:
            diverged = True
            report = "\n".join(render(difference))
            print(f"the code diverges from the history {Path(path).stem}\n{report}\n")  # noqa: T201
    return DIVERGED if diverged else 0


def _load_code(where: CodeLocation) -> Code:
    from raftoral.registry.apps import load_app, load_file

    if where.app:
        return load_app(where.app)
    if not where.module:
        return None
    try:
        module = importlib.import_module(where.module)
    except ModuleNotFoundError:
        module = load_file(Path(where.file))
    for value in vars(module).values():
        if isinstance(value, Workflow) and (value.name, value.version) == (
            where.name,
            where.version,
        ):
            return value
    raise UsageError(
        f"{where.file} has no workflow {where.name} version {where.version} at module level"
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

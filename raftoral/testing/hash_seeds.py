"""Replays histories in subprocesses with different hash seeds.

A workflow that loops over a set of strings takes its steps in an order that depends on the process's hash seed. It
passes any test in one process, and its replay fails after a restart. So `run_twice` saves the histories of a test as
files (`.rhx`), and has processes with other seeds replay them.

The subprocess is `raftoral.testing.replay_process`. It needs only the code and the histories, so no mock has to cross
the process boundary.
"""

from __future__ import annotations

import inspect
import json
import os
import subprocess
import sys
import warnings
from dataclasses import asdict
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack

from raftoral.errors import UsageError
from raftoral.replay.effects import Workflow
from raftoral.replay.effects.tasks import workflows_among
from raftoral.runtime.history.rhx import write_rhx
from raftoral.testing.mocks import Takes
from raftoral.testing.replay_process import DIVERGED, SCRIPT, CodeLocation, is_loading
from raftoral.testing.running import Options, Plan, Tested, build_plan

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.testing.running import Mocks, Testable
    from raftoral.testing.world import World

R = TypeVar("R")

HASH_SEEDS: Final = ("1", "2")
"""The PYTHONHASHSEED of each subprocess. Sets of strings iterate in a different order under each."""

REPLAY_TIMEOUT_S: Final = 300

_MAIN: Final = "import sys, raftoral.testing.replay_process as it; sys.exit(it.main(sys.argv[1:]))"
"""The program of a subprocess. With ``-m``, its module would be executed twice, since the package imports it."""


def run_twice(workflow: Testable[R], /, *args: Any, **options: Unpack[Options]) -> Tested[R]:
    """Run ``workflow`` twice with different latencies, and replay all histories under other hash seeds.

    Takes the arguments of `run`, and returns the first run. If a replay diverges, raises `AssertionError` with
    the history and both sides of the divergence. The code then depends on set order, on a hash, or on state left
    by another run. Every generation and every child is replayed. A Python workflow must be defined at module level;
    a child that is not is left out, with a warning.
    """
    if is_loading.get():
        raise UsageError(
            "`run_twice` imports the workflow's module in another process, and that import calls it again; "
            'call it in a test function, or under `if __name__ == "__main__":`'
        )
    # A `Plan` is a test that can be run many times, each time in a new `World`, an in-memory cluster.
    plan: Plan[R] = build_plan(workflow, args, options)
    location = locate_workflow(workflow)
    # With other latencies, concurrent branches may finish in another order, and so take other paths.
    first, second = plan.run(), plan.run(_add_latencies)
    histories = (*first.histories, *second.histories)
    versions = {(each.name, each.version) for each in histories if each.kind == "python"}
    located = _locate_all([plan.registry.workflows[each] for each in sorted(versions)], location)
    with TemporaryDirectory() as temporary:
        folders = [Path(temporary) / name for name in ("first", "other-latencies")]
        for folder, tested in zip(folders, (first, second), strict=True):
            folder.mkdir()
            for number, view in enumerate(tested.histories):
                # A history of Raftoral's own language `.rwf` contains its code. A Python one needs an import.
                if view.kind != "python" or (view.name, view.version) in located:
                    (folder / f"{number:09}.rhx").write_bytes(write_rhx(view))
        report = replay_in_subprocesses(folders, *located.values())
    if report:
        raise AssertionError(report)
    return first


def _locate_all(
    workflows: Iterable[Workflow[..., Any]], tested: CodeLocation
) -> dict[tuple[str, int], CodeLocation]:
    """Return the locations of workflows by name and version, and warn of each that a subprocess cannot load.

    A script is executed again only if it holds the ``tested`` workflow.
    """
    located = {}
    for workflow in workflows:
        try:
            location = locate_workflow(workflow)
        except UsageError as error:
            problem = str(error)
        else:
            if location.module != SCRIPT or tested.module == SCRIPT:
                located[workflow.name, workflow.version] = location
                continue
            problem = "move it from the script into a module"
        warnings.warn(f"the runs of {workflow.name} are not replayed: {problem}", stacklevel=3)
    return located


def _add_latencies(world: World, mocks: Mocks) -> None:
    """Give each attempt a reproducible random duration of a few milliseconds."""
    rng = Random(1)  # noqa: S311 - tests must be reproducible

    def choose(name: str, real: Callable[..., Any] | None) -> Callable[..., Any]:
        function = mocks.choose(name, real)

        def call_with_latency(*args: Any, **kwargs: Any) -> Any:
            outcome = function(*args, **kwargs)
            latency = f"{rng.randrange(1, 50)}ms"
            has_duration = isinstance(outcome, Takes) or inspect.iscoroutine(outcome)
            # `Takes` is a mocked outcome with a duration on the virtual clock.
            return outcome if has_duration else Takes(latency, outcome)

        return call_with_latency

    # The world calls `choose` to get the function for each attempt: a mock, or the `real` one.
    world.choose = choose


def locate_workflow(workflow: Testable[Any]) -> CodeLocation:
    """Return the location from which a subprocess can load a workflow. Raises `UsageError` if it cannot."""
    if not isinstance(workflow, Workflow):
        # A `.rwf` workflow needs no location: its histories contain its code.
        return CodeLocation()
    function = inspect.unwrap(workflow.function)
    module = sys.modules.get(function.__module__)
    file = inspect.getsourcefile(function)
    # The subprocess imports the module, and looks for the workflow among its globals.
    if (
        module is None
        or file is None
        or workflow.declared not in workflows_among(vars(module).values())
    ):
        raise UsageError(
            f"another process cannot find the workflow {workflow.name}: define it at module level, "
            f"not inside {function.__qualname__.rpartition('.')[0] or 'an interactive session'}"
        )
    return CodeLocation(
        module=module.__name__,
        file=file,
        name=workflow.name,
        version=workflow.version,
        package=module.__package__ or "",
    )


def replay_in_subprocesses(paths: Iterable[Path], *locations: CodeLocation) -> str:
    """Replay histories under each hash seed. Return a report of the divergences; empty if there are none.

    Raises `UsageError` with the output of a subprocess that could not load the code or crashed.
    """
    report = ""
    for seed in HASH_SEEDS:
        process = subprocess.run(  # noqa: S603 - this interpreter, on this library
            [
                sys.executable,
                "-c",
                _MAIN,
                json.dumps([asdict(each) for each in locations]),
                *paths,
            ],
            env={
                **os.environ,
                "PYTHONHASHSEED": seed,
                "PYTHONIOENCODING": "utf-8",
                "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
            },
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=REPLAY_TIMEOUT_S,
            check=False,
        )
        if process.returncode == DIVERGED:
            report += f"with PYTHONHASHSEED={seed}, {process.stdout}"
        elif process.returncode:
            raise UsageError(
                f"the process that replays with PYTHONHASHSEED={seed} failed\n{process.stderr.strip()}"
            )
    return report

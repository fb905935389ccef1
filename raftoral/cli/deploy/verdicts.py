"""`replay-check --fetch --verdict`: checks a release against the live runs, and lets none of their values out.

A CI pipeline should learn whether new code still replays the live runs, but should not see their customers' data. A
replay needs the values, so the process that checks must be allowed to read them. But that process can run beside the
cluster, as the Helm chart's job does. The pipeline then gets only its output: the ids of runs, and an exit code.

The reason for a divergence may quote values, and workflow code may print them, so both are discarded here.

There are two checks. A Python workflow may be edited under its live runs, so it gets the same check as at a release,
which gives a `Report`. Any other version is *fixed*. For it, the runs are grouped by their sequence of steps, and each
such `Shape` gets one result.

A `Candidate` is one workflow version in the files to check: its stored form (``definition``), its (name, version) as
``key``, and the ``code`` that can replay it. A *bundle* is a file of such stored forms.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.cli.deploy import release_check
from raftoral.cli.deploy.candidates import functions_in
from raftoral.cli.runs.compatibility import live_histories, replay_by_shape
from raftoral.cli.shared.options import refuse

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.cli.deploy.candidates import Candidate
    from raftoral.cli.runs.compatibility import Shape
    from raftoral.client.clients import Client
    from raftoral.runtime.definitions.checking.reports import Report

_REDACTED: Final = "the reason may quote values, and is shown without --verdict"


def check_live_runs(
    http: Client, candidates: Sequence[Candidate]
) -> tuple[dict[str, list[Shape]], list[Report]]:
    """Return the results of the fixed versions and of the Python functions, without their reasons."""
    # `editable` has the Python functions of each workflow, and `arriving` all definitions in the given files.
    editable, arriving = functions_in(candidates), [each.definition for each in candidates]
    fixed = [each for each in candidates if each.definition.name not in editable]
    for each in fixed:
        if each.code is None:
            refuse(
                f"{each.definition} cannot be checked, because a bundle has no Python code; give its registry"
            )
    with _silenced():
        results = {str(each.definition): _shapes(http, each, fixed) for each in fixed}
        reports = [release_check.check_cluster(http, each, arriving) for each in editable.values()]
    for report in reports:
        report.incompatible = [each._replace(reason=_REDACTED) for each in report.incompatible]
    return results, reports


def _shapes(http: Client, candidate: Candidate, fixed: Sequence[Candidate]) -> list[Shape]:
    """Replay the live runs on a version, except those of a newer version that is among the ``fixed`` ones."""
    name, version = candidate.key
    newer = {
        number
        for other, number in (each.key for each in fixed)
        if other == name and number > version
    }
    samples = (each for each in live_histories(http, name) if each.history.version not in newer)
    assert candidate.code is not None
    shapes = replay_by_shape(samples, candidate.code)
    # `divergence` has the lines that say why a shape does not replay, and is empty if it does.
    return [each._replace(divergence=[_REDACTED]) if each.divergence else each for each in shapes]


@contextmanager
def _silenced() -> Iterator[None]:
    """Discard what workflow code prints or logs.

    Replacing `sys.stdout` is not enough. Code may have kept the old stream, so the file descriptors are redirected too.
    And a log handler may write to a service, so logging is disabled.
    """
    with ExitStack() as stack:
        nowhere = stack.enter_context(Path(os.devnull).open("w", errors="replace"))
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()
        for descriptor, stream in (1, sys.stdout), (2, sys.stderr):
            stream.flush()
            # The callbacks run in reverse: flush, restore the descriptor, and close its copy.
            stack.callback(os.close, saved := os.dup(descriptor))
            stack.callback(os.dup2, saved, descriptor)
            stack.callback(stream.flush)
            os.dup2(nowhere.fileno(), descriptor)
        stack.enter_context(redirect_stdout(nowhere))
        stack.enter_context(redirect_stderr(nowhere))
        yield

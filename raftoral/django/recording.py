"""Validates run starts without a node, and records them for tests.

Inside ``with record_starts() as starts:``, a view's starts go into that list, and no node is needed. They get the
checks of a real start, so a wrong input still fails the test. `raftoral.django.starts` also validates here before a
commit.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.codec import pack
from raftoral.convert import EXACT_VALUES
from raftoral.django import project
from raftoral.errors import UsageError
from raftoral.ids import fit_id
from raftoral.machines.records.runs import check_run_id
from raftoral.registry.python import caller_input, python_arguments
from raftoral.replay.effects import Workflow
from raftoral.transactions.outbox import check_text

if TYPE_CHECKING:
    from collections.abc import Callable


class Start(NamedTuple):
    """A recorded start. For a Python workflow of the project, ``input`` maps parameter names to values."""

    workflow: str
    input: Any
    id: str


@dataclass
class Recording:
    """The starts that were recorded in one `record_starts` block."""

    starts: list[Start] = field(default_factory=list)
    pending_commit: list[tuple[Start, Callable[[], bool]]] = field(default_factory=list)
    """The starts that await a commit, each with a function that returns whether it was rolled back."""


active: list[Recording] = []
"""The stack of open recordings. Global, so that it covers the threads of async views and of a live test server."""


def current_recording() -> Recording | None:
    """Return the innermost recording."""
    return active[-1] if active else None


def validate_start(workflow: Any, input: Any, id: str | None, version: int | None = None) -> Start:
    """Validate a start and return it as a `Start`. Raises the errors of `start_run` for a bad input or id."""
    code = workflow if isinstance(workflow, Workflow) else registered(workflow, version)
    name = workflow if code is None else code.name
    raw_input = {} if input is None else input
    # `code` is None for a name that the project lacks, such as that of a `.rwf` workflow. Its input cannot be validated
    # here, and is only converted to its stored form. For a known workflow, `caller_input` converts the input and checks
    # it against the function's parameters.
    plain: Any = EXACT_VALUES.encode(raw_input) if code is None else caller_input(code, raw_input)
    pack(plain, floats=True)  # Raises if the input cannot be stored.
    # `fit_id` shortens an id that is too long.
    run_id = fit_id(f"{name}-{os.urandom(12).hex()}") if id is None else id
    return Start(
        name,
        # Read the stored input back, as the keyword arguments that the workflow would get.
        plain if code is None else python_arguments(code, plain),
        check_run_id(check_text(run_id)),
    )


def registered(name: object, version: int | None) -> Workflow[Any, Any] | None:
    """Return the project's workflow with this name, in the given version or else the newest."""
    if not isinstance(name, str):
        raise UsageError(f"{name!r:.60} is neither a workflow nor the name of one")
    known = project.registry().workflows
    # The keys are (name, version).
    versions = [
        each for known_name, each in known if known_name == name and version in (None, each)
    ]
    return known[name, max(versions)] if versions else None

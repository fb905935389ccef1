"""The command `raftoral run`, which starts a run, and may wait for its result.

A script calls ``raftoral run order --wait``, and reads the result from stdout. If the run gets stuck, the command would
seem to hang. So it says on stderr when the run is *held* for an operator's decision, *parked* until its code is
corrected or a node can run it, or paused. It exits with 0 only if the run has completed.

The *scopes* of the user's API token decide what it may do: `act` allows a start, and `values` allows reading inputs and
results. A `RunView` is a node's description of one run. `refuse` exits with 2, and `fail` with 1.
"""

from __future__ import annotations

import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from raftoral.cli.runs.inspecting import error_line, status_line
from raftoral.cli.runs.start_options import (
    CancelAfter,
    InputOption,
    Labels,
    Priority,
    QueueKey,
    StartQueue,
    StartVersion,
    read_input,
    read_labels,
)
from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Timeout,
    Url,
    client,
    fail,
    notation_for,
    print_error,
    refuse,
)
from raftoral.errors import Unavailable
from raftoral.replay.display.describe import fields_text

if TYPE_CHECKING:
    from raftoral.client.clients import Client
    from raftoral.interface.views import RunView

POLICIES = ("join", "reject", "retry_failed")
"""What a start does if its id is in use."""


def run(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The workflow's name.")],
    input_: InputOption = "{}",
    run_id: Annotated[
        str | None, typer.Option("--id", help="The id of the run. Default: a new unique id.")
    ] = None,
    version: StartVersion = None,
    policy: Annotated[
        str,
        typer.Option(
            "--policy",
            metavar="POLICY",
            help=f"If a run with this id exists: {', '.join(POLICIES)}.",
        ),
    ] = "join",
    queue: StartQueue = None,
    key: QueueKey = "",
    priority: Priority = 5,
    label: Labels = None,
    delay: Annotated[
        str | None,
        typer.Option("--delay", metavar="DURATION", help="Start only after this time, such as 3d."),
    ] = None,
    start_at: Annotated[
        str | None,
        typer.Option(
            "--start-at", metavar="TIME", help="Start only then, such as 2026-11-25T09:00Z."
        ),
    ] = None,
    cancel_after: CancelAfter = None,
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Wait for the result; exit 1 if the run failed.")
    ] = False,
    timeout: Timeout = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Start a run.

    Prints its id, or with --wait its result as JSON.
    """
    value = read_input(input_)
    if policy not in POLICIES:
        refuse(f"--policy must be one of {', '.join(POLICIES)}, not {policy!r}")
    from raftoral.errors import Forbidden

    # Only a hint. The start is still sent, and the node says whether such a workflow exists.
    if name.lower().endswith((".rwf", ".py")) and Path(name).is_file():
        print_error(
            f"`run` takes the name of a deployed workflow; to try a file without a node: "
            f"raftoral repl {shlex.quote(name)}"
        )
    chosen: Any = policy
    with client(node) as http:
        started = http.start_run(
            name,
            value,
            id=run_id,
            version=version,
            policy=chosen,
            queue=queue,
            key=key,
            priority=priority,
            labels=read_labels(label),
            delay=delay,
            start_at=cast("Any", start_at),  # The operation parses it.
            cancel_after=cancel_after,
        )
        # --timeout implies --wait.
        if wait or timeout is not None:
            try:
                view = _wait_for_end(http, started.id, timeout)
            except Forbidden as error:
                fail(f"run {started.id} was started, but cannot be waited for: {error}")
            _print_result(http, view, as_json, timeout)
        elif as_json:
            try:
                _print_json(started.status())
            except Forbidden:  # A start needs only the scope `act`.
                _print_json({"id": started.id})
        else:
            print(started.id)


def _wait_for_end(http: Client, run_id: str, timeout: float | None) -> RunView:
    """Wait until the run ends or the timeout expires, and return its view. Report when it is held, parked or paused."""
    from raftoral.client.clients import watch_changes

    started_at = time.monotonic()
    try:
        try:
            for view in watch_changes(http, run_id, timeout):
                if view.ended:
                    return view
                if view.held:
                    from raftoral.interface.explanations import held_text

                    print_error(held_text(view))
                elif view.status in ("parked", "paused"):
                    notation = notation_for(http, view.name, view.version)
                    print_error(f"run {run_id} is {status_line(view, notation)}")
        except Unavailable as error:
            # Unlike a stream, a wait outlasts the loss of a majority. `show` raises if no node responds.
            if not http.show(run_id).ended:
                print_error(f"still waiting for run {run_id}: {error}")
            elapsed = time.monotonic() - started_at
            return http.wait(run_id, None if timeout is None else max(0.0, timeout - elapsed))
    except KeyboardInterrupt:
        print_error(f"stopped waiting; run {run_id} continues")
        raise typer.Exit(130) from None
    return http.show(run_id)


def _print_result(http: Client, view: RunView, as_json: bool, timeout: float | None) -> None:
    """Print the result; exit with 1 if the run did not complete."""
    if as_json:
        _print_json(view)
    elif view.status == "completed":
        # `hidden` means that the token may not read values. Printing the empty result would look like a real one.
        if view.hidden and not http.describe(view.name, view.version).returns_nothing:
            fail(f"run {view.id} has completed, but its result needs the scope values")
        _print_json(view.result)
    if view.status == "completed":
        return
    notation = notation_for(http, view.name, view.version)
    if view.ended:
        assert view.error is not None
        word = "failed" if view.status == "failed" else f"was {view.status}"
        fields = fields_text(view.error.details, notation, view.error.name)
        fail(f"run {view.id} {word}: {error_line(view, fields)}")
    # The run is still live, so the wait has timed out.
    fail(
        f"run {view.id} has not ended after {timeout:g} s: {status_line(view, notation)}. "
        f"It continues; `raftoral show {shlex.quote(view.id)}` shows its status"
    )


def _print_json(value: object) -> None:
    from raftoral.cli.shared import render

    render.json(value)

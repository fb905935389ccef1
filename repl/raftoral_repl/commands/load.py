"""Debugger commands that open runs and code.

The debugger replays a run's recorded events, its *history*, on some code. The `Session` holds what is open:

- ``session.draft`` is the open source file, with its workflows (``codes``), or with the ``problem`` that keeps it from
  loading.
- ``session.run`` is the open run. Its ``root`` is the history of the top-level run, and ``current`` that of the run or
  child that the user is in. A *route* is the sequence of step paths from the root to a child.
- A history's *trace* is the record of its replay. It lists the *stops*, the points at which the debugger can stand.

A *fork* is an in-memory copy of a history with a change applied, and has the original as its ``parent``.

A command gets the ``rest`` of the line after its name, and yields lines of output. Its docstring is its help text.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, get_args

from raftoral.convert import from_json
from raftoral.errors import InvalidInput, UsageError
from raftoral.interface.explanations import waits_for
from raftoral.interface.views import Status
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.display.rewording import reword
from raftoral_repl import output
from raftoral_repl.commands.table import command, parse_number
from raftoral_repl.history import strip_restarts
from raftoral_repl.opening import Cluster
from raftoral_repl.previews import comparable
from raftoral_repl.trace import Trace

if TYPE_CHECKING:
    from raftoral_repl.commands.table import Output
    from raftoral_repl.history import Route
    from raftoral_repl.session import Session

FOLLOW_EVERY_S: Final = 0.3


@command("open", 'FILE|RUN [on CODE] | KEY | "TITLE"')
def _open(session: Session, rest: str) -> Output:
    """Open a `.rwf` or `.py` file, an export, a run on the cluster, a step's child, or a test by its title."""
    is_test_title = len(rest) > 1 and rest[0] == rest[-1] == '"'
    if is_test_title:
        if not session.draft.path.lower().endswith(".rwf"):
            raise UsageError("only a `.rwf` file has tests that can be opened")
        session.open_draft(rest[1:-1])
    elif (child_match := _find_child(session, rest)) is not None:
        route, path = child_match
        # Load the child's history, and then make it the current one.
        session.child(route, path)
        session.enter((*route, path))
        yield from output.describe_stop(session)
        return
    else:
        target, _, code = rest.partition(" on ")
        # If `preview` has listed this run, open it on the previewed code by default, so that the difference shows.
        session.open(target, code or session.previewed.get(target))
    yield from output.describe_opened(session)


def _find_child(session: Session, name: str) -> tuple[Route, str] | None:
    """Find a child by key, path or id, and return its parent's route and its step. Searches the current run first."""
    if session.opened is None:
        return None
    run = session.run
    # `tree` yields a history and all its descendants.
    for route, history in (*run.current.tree(run.route), *run.root.tree()):
        for path, stop_index in history.trace.child_stops.items():
            stop = history.trace.stops[stop_index]
            # The event that requested the child, which has the child's id.
            event: Any = history.trace.events[stop.position]
            # The path from the top-level run, such as `/ship/pack`, so `pack` and `ship/pack` both match. A route also
            # has an entry for each time that a run has continued as new, which the user does not type.
            full_path = "/".join(("", *strip_restarts(route), path))
            if name == event.id or full_path.endswith(f"/{name}"):
                return route, path
    return None


@command("attach", "URL [RUN]")
def _attach(session: Session, rest: str) -> Output:
    """Connect to another node, and optionally open a run there."""
    url, _, run = rest.partition(" ")
    cluster = Cluster(url)
    cluster_url = cluster.shown_url
    try:
        # Test the connection.
        cluster.runs(limit=1)
        # The node has responded, so swap. `finally` then closes the old connection, or the new one after a failure.
        cluster, session.sources.cluster = session.sources.cluster, cluster
    finally:
        cluster.close()
    if run:
        yield from _open(session, run.strip())
    else:
        yield f"attached to {cluster_url}"


@command("runs", "[STATUS] [WORKFLOW] [version=N] [limit=N] [CHECKPOINT=VALUE]")
def _runs(session: Session, rest: str) -> Output:
    """List the runs of the cluster, newest first. A checkpoint filters them by its current value."""
    filters: dict[str, Any] = {"limit": 20, "attributes": {}}
    for word in rest.split():
        name, equals, value = word.partition("=")
        # A bare word is a status, such as `failed`, or else the name of a workflow.
        if not equals:
            filters["status" if word in get_args(Status) else "name"] = word
        elif name in ("version", "limit"):
            filters[name] = parse_number(value, name)
        else:
            # Any other name is a checkpoint, a value that the run has published. The API calls those attributes.
            try:
                filters["attributes"][name] = from_json(value)
            except InvalidInput:
                # It is no JSON, so take it as a string.
                filters["attributes"][name] = value
    runs = session.sources.cluster.runs(**filters)
    for run in runs:
        # Show why the run has failed, or else why it is stopped, or else what it waits for.
        reason = run.error.name if run.error else reword(run.reason) or waits_for(run, PYTHON)
        yield f"{run.id}  {run.name}@{run.version}  {run.status}  {reason}"
    if not runs:
        yield "no matching runs"


@command("preview", "[limit=N] [FILTER]")
def _preview(session: Session, rest: str) -> Output:
    """Show what the open file would have decided in finished runs. `open RUN` then goes to a difference."""
    from raftoral.testing.preview import RUNS, preview

    draft, limit = session.draft, RUNS
    if draft.problem:
        raise UsageError(draft.problem)
    if rest.startswith("limit="):
        number, _, rest = rest.removeprefix("limit=").partition(" ")
        limit = max(1, parse_number(number, "limit"))
    session.previewed = {}
    # Each workflow of the open file, once. `preview` replays its finished runs on the file's code.
    for name in dict.fromkeys(each.definition.name for each in draft.codes):
        runs = session.sources.cluster.finished_runs(name, limit, rest.strip())
        found = preview(comparable(draft.workflow(name)), runs)
        # Remember for `_open` which code the listed runs were compared with.
        session.previewed |= dict.fromkeys(found.named_runs(), draft.spec)
        yield from found.lines()


@command("follow")
def _follow(session: Session, _: str) -> Output:
    """Print the events of a live run as they arrive, until the run ends or you press Ctrl-C."""
    # `attached` says that the run was read from a cluster, and not from a file.
    is_fork, is_in_child = session.run.root.parent, session.run.route
    if not session.run.attached or is_fork or is_in_child:
        raise UsageError("`follow` works only in the recorded history of a run on a cluster")
    while session.is_live:
        before = session.run.view.events
        if (view := session.fetch_update()) is None:
            time.sleep(FOLLOW_EVERY_S)
            continue
        session.apply_update(view)
        session.go(len(session.trace.stops) - 1)
        # If the run was retried or has continued as new, it has another history. Print that from its start.
        first = len(before) if view.events[: len(before)] == before else 0
        yield from (
            output.format_event(session.run.current, at) for at in range(first, len(view.events))
        )
    yield from output.describe_stop(session)


@command("replay", "vN|FILE")
def _replay(session: Session, on: str) -> Output:
    """Replay this history on another version or file, in a fork. The replay stops where the code diverges."""
    old = session.run.root
    trace = Trace(session.sources.code(session.run.view, on), old.trace.run_id, old.trace.history)
    # The fork has the same events, and only another trace.
    new = replace(old, name=session.run.next_name, trace=trace, parent=old, change=f"replay {on}")
    session.switch(new, len(trace.stops) - 1)
    if not trace.problem:
        yield f"all {len(trace.events)} events replay on {on}"
    yield from output.describe_stop(session)

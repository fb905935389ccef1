"""Commands that open runs and code."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, get_args

from raftoral.convert import from_json
from raftoral.errors import InvalidInput, UsageError
from raftoral.runtime.views import Status
from raftoral_repl import words
from raftoral_repl.commands.table import command, number
from raftoral_repl.opening import Cluster
from raftoral_repl.trace import Trace

if TYPE_CHECKING:
    from raftoral_repl.commands.table import Output
    from raftoral_repl.session import Session

FOLLOW_EVERY_S: Final = 0.3


@command("open", "FILE|RUN [on CODE]")
def _open(session: Session, rest: str) -> Output:
    """Open an exported history, a test of a `.rwf` file, or a run of the cluster."""
    target, _, on = rest.partition(" on ")
    session.open(target, on or None)
    yield from words.opened(session)


@command("attach", "URL [RUN]")
def _attach(session: Session, rest: str) -> Output:
    """Ask another node from now on. The debugger only reads from a cluster."""
    url, _, run = rest.partition(" ")
    cluster = Cluster(url)
    try:
        cluster.runs(limit=1)
        cluster, session.sources.cluster = session.sources.cluster, cluster
    finally:
        cluster.close()
    yield from _open(session, run.strip()) if run else [f"attached to {url}"]


@command("runs", "[STATUS] [WORKFLOW] [version=N] [limit=N] [CELL=VALUE]")
def _runs(session: Session, rest: str) -> Output:
    """List runs of the cluster, newest first."""
    filters: dict[str, Any] = {"limit": 20, "attributes": {}}
    for word in rest.split():
        name, equals, value = word.partition("=")
        if not equals:
            filters["status" if word in get_args(Status) else "name"] = word
        elif name in ("version", "limit"):
            filters[name] = number(value, name)
        else:
            try:
                filters["attributes"][name] = from_json(value)
            except InvalidInput:
                filters["attributes"][name] = value
    found = session.sources.cluster.runs(**filters)
    for run in found:
        why = run.error.name if run.error else run.reason or run.waiting_for
        yield f"{run.id}  {run.name}@{run.version}  {run.status}  {why}"
    if not found:
        yield "no such runs"


@command("follow")
def _follow(session: Session, _: str) -> Output:
    """Print the events of a live run as they come, until it ends or you press Ctrl-C."""
    if not session.run.attached or session.run.current.parent:
        raise UsageError("only the recorded history of a run on a cluster can grow")
    while session.is_live:
        before = session.run.view.events
        if (view := session.news()) is None:
            time.sleep(FOLLOW_EVERY_S)
            continue
        session.take(view)
        session.go(len(session.trace.stops) - 1)
        first = len(before) if view.events[: len(before)] == before else 0
        yield from (words.event(session.run.current, at) for at in range(first, len(view.events)))
    yield from words.stopped(session)


@command("replay", "vN|FILE")
def _replay(session: Session, on: str) -> Output:
    """Replay this history on another version or file, in a fork. It stops where the code does not follow."""
    old = session.run.current
    trace = Trace(session.sources.code(session.run.view, on), old.trace.run_id, old.trace.history)
    new = replace(old, name=session.run.next_name, trace=trace, parent=old, change=f"replay {on}")
    session.switch(new, len(trace.stops) - 1)
    if not trace.problem:
        yield f"all {len(trace.events)} events fit {on}"
    yield from words.stopped(session)

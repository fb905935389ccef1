"""Compares the activities that `.rwf` workflows declare with the functions of workers.

A workflow in Raftoral's own language declares that `render` takes an integer, but the Python function takes a string. A
deploy should say so, before a run fails. Nodes check their own functions (`Loader.breaches`). If `render` is on a
worker, only that worker has its annotations, so it makes the comparison (`mismatch`), at two times:

- At a deploy, the node sends the new declarations to connected workers, and awaits their findings (`check_workers`). If
  none responds, the deploy only warns, since an autoscaler may have stopped all workers.
- A worker that starts gets the declarations of the deployed workflows, and logs what differs (`deployed_declarations`).

A worker's token does not allow it to read workflow code, so it gets only the declarations.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral import lang
from raftoral.codec import pack_record, unpack_record
from raftoral.interface.worker_views import WorkerCheckView
from raftoral.lang.calls import ACTIVITY_DIFFERS, allowed_in
from raftoral.registry import catalog
from raftoral.replay.display.text import visible
from raftoral.runtime.execution.remote.protocol import REQUEST_BYTES_MAX
from raftoral.runtime.execution.remote.validation import REASON_LENGTH_MAX
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable

    from raftoral.kv import Reader
    from raftoral.registry.app import Registry
    from raftoral.registry.definition import Definition
    from raftoral.registry.offers import Offers
    from raftoral.runtime.execution.remote.sessions import Session

log = OwnLogger("raftoral.remote")

TIMEOUT_S: Final = 4.0
"""How long a deploy waits for a worker's finding."""
_NAME: Final = 0
"""The position of the name in the row that declares an activity."""
_NO_VERSION: Final = 0
"""The version of an activity in the (name, version) pairs that `allowed_in` returns. Only workflows have versions."""


def _declarations(definition: Definition, names: Container[str]) -> bytes:
    """Return the packed declarations that a workflow has for the activities ``names``; empty if it has none."""
    if definition.kind != "rwf":
        return b""
    # `ir` is the workflow's compiled form.
    unit = lang.compile.load(definition.ir).unit
    rows = [row for row in unit.activities if row[_NAME] in names]
    # The records and enums are the types to which the rows may refer.
    return pack_record([rows, unit.records, unit.enums]) if rows else b""


def mismatch(declarations: bytes, registry: Registry) -> str | None:
    """On a worker, describe how its functions conflict with some declarations. None if the comparison fails."""
    from raftoral.registry import contracts

    try:
        found = contracts.mismatch(contracts.Declarations(*unpack_record(declarations)), registry)
    except Exception:  # Annotations are the application's code, and must not end a session.
        log.exception("this worker cannot compare its functions with a workflow's declarations")
        return None
    # `visible` escapes unprintable characters.
    return visible(found)[:REASON_LENGTH_MAX]


async def deployed_declarations(topology: Reader, names: Container[str]) -> list[tuple[str, bytes]]:
    """Return the declarations that a starting worker compares, by workflow, as far as they fit into a response.

    ``topology`` is the cluster's shared state, which has the deployed workflows. ``names`` are the worker's activities.
    """
    found, room = [], REQUEST_BYTES_MAX
    for definition in catalog.in_use(topology):
        # A workflow whose declarations do not fit is skipped, and a smaller one after it may still fit.
        if 0 < len(data := _declarations(definition, names)) <= room:
            found.append((str(definition), data))
            room -= len(data)
        # There may be many workflows to load, so let the node's other tasks run between them.
        await asyncio.sleep(0)
    return found


async def check_workers(
    definition: Definition, sessions: Iterable[Session], offers: Offers
) -> WorkerCheckView:
    """Have the connected workers compare their functions with a workflow's declarations.

    Of the workers that have an activity with the same signature, only the one that connected last is asked. ``offers``
    records which process has which activity.
    """
    view = WorkerCheckView(mismatches=[], warnings=[])
    names = lang.compile.activities(definition.ir) if definition.kind == "rwf" else ()
    # For each (activity, signature), the connection (`Session`) to ask. A later session replaces an earlier one. A
    # session with a `node` is another node's and no worker's. A worker that is stopping (`is_draining`) or has stopped
    # responding (`is_silent`) might never answer.
    chosen = {
        (name, each.offers[name].signature): each
        for each in sessions
        if not (each.node or each.is_draining or each.is_silent)
        for name in names
        if name in each.offers
    }
    # Group the activities by worker, so that each worker gets one request.
    assigned: dict[Session, list[str]] = {}
    for (name, _), session in chosen.items():
        assigned.setdefault(session, []).append(name)
    results = await asyncio.gather(*(_ask(definition, *each) for each in assigned.items()))
    for session, result in zip(assigned, results, strict=True):
        if result is None:
            view.warnings.append(f"{definition} could not be compared with worker {session.name}")
        elif result:
            view.mismatches.append(
                f"{definition} does not match the activities of worker {session.name}: {result}"
            )
    if absent := _unchecked(definition, names, {name for name, _ in chosen}, offers):
        view.warnings.append(
            f"no worker is connected for {', '.join(absent)}, so the declarations of {definition} are not checked "
            f"[{ACTIVITY_DIFFERS}]"
        )
    return view


def _unchecked(
    definition: Definition, names: Iterable[str], asked: set[str], offers: Offers
) -> list[str]:
    """Return those of a workflow's activities, ``names``, that deserve a warning because nobody has compared them.

    Suppose that only a worker has ever had `render`, and that it is stopped now. Then no node has checked `render`, and
    it is not among the activities about which a worker was ``asked``.
    """
    # Each node checks its own activities.
    checked = asked.union(*(each.activities for each in offers.by_node.values()))
    # `elsewhere` has the known activities that this node may have to leave to another process.
    absent = [name for name in names if name in offers.elsewhere and name not in checked]
    # A comment in the workflow's source can turn this warning off for an activity.
    silenced = allowed_in(definition.source, ACTIVITY_DIFFERS) if absent else ()
    return [name for name in absent if (name, _NO_VERSION) not in silenced]


async def _ask(definition: Definition, session: Session, names: Collection[str]) -> str | None:
    """Return a worker's finding: empty if all matches, and None if there is no result."""
    if len(data := _declarations(definition, names)) > REQUEST_BYTES_MAX:
        return None
    done, _ = await asyncio.wait([session.request_check(data)], timeout=TIMEOUT_S)
    return done.pop().result() if done else None

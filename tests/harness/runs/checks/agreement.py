"""Agreement: every way to read a run says what `show` and its history say, and a replay ends as the run did."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing
from datetime import UTC, datetime

from raftoral import QueryFailed, RaftoralError, ResultExpired, UnknownRun
from raftoral.replay import history as h
from tests.harness.runs.checks.holds import stored_holds
from tests.harness.runs.flows import FLOW
from tests.harness.runs.outputs import divergence_of, replay_of
from tests.harness.runs.reading import STATUSES, is_unstarted
from tests.harness.runs.record import arguments, is_scheduled

STALE_S = 1.5
"""How long lists and counts may be stale."""
ROLLBACK_S = 60
"""How long the cluster may take to roll a canary back."""
STEP_ENDS = h.ActivityEnded | h.ChildEnded | h.CallbackEnded | h.TimerFired | h.SignalReceived


def _state(view):
    return view.id, view.status, view.version, view.generation, view.events


def _ids(views):
    return sorted(view.id for view in views)


async def _check_lasting(player, *comparisons):
    """Report the differences that last for `STALE_S`, each time seen while no run changed."""
    earlier = None
    while True:
        views = await player.views()
        found = {law: detail for each in comparisons async for law, detail in each(player, views)}
        has_changed = found and [*map(_state, views)] != [*map(_state, await player.views())]
        if not player.record.tally.judges(runs_changed=has_changed):
            return
        if earlier is not None or not found:
            break
        earlier = found
        await asyncio.sleep(STALE_S)
    for law in [law for law in found if law in earlier]:
        player.report(law, found[law])


# ------------------------------------------------------------------ lists and counts
async def check_listings(player):
    """Lists, counts, searches and `attention` say what `show` says, and `show` what the history says."""
    await _check_lasting(player, _counts, _attention, _shown)
    await check_holds(player)


async def check_holds(player):
    """The stored holds say what the histories say."""
    await _check_lasting(player, stored_holds)


async def _counts(player, views):
    node = player.node
    for by in ("status", "version"):
        counts = Counter()
        for row in await node.count("workflow", by):
            counts[getattr(row, by)] += row.runs
        if counts != Counter(getattr(view, by) for view in views):
            yield f"agreement/count by {by} differs from list", f"{counts} {[*map(_state, views)]}"
    steps = await node.count("step")
    missing = sum(not view.ended for view in views) - sum(row.runs for row in steps)
    if missing < 0 or (missing and not (await node.attention()).silent):
        yield "agreement/count by step differs from list", f"{steps} {[*map(_state, views)]}"
    for status in dict.fromkeys(["running", *(view.status for view in views)]):
        if _ids(await node.list(status, limit=1000)) != _ids(
            v for v in views if v.status == status
        ):
            yield "agreement/list by status differs from list", status


async def _attention(player, views):
    causes = (await player.node.attention()).causes
    for cause in causes:
        if not {*cause.examples} <= {*_ids(await player.node.list(where=cause.where, limit=1000))}:
            yield f"advice/the filter of attention misses a {cause.kind} run", cause
    for run in (run for cause in causes if cause.kind == "waits" for run in cause.examples):
        view = await player.show(run)
        signals = [each for each in view.standing if each.kind == "signal"] if view else []
        if signals and all(each.unattended for each in signals):
            yield "agreement/attention lists an unattended wait", run
    listed = sum(cause.runs for cause in causes if cause.kind in ("failed", "parked"))
    if listed != sum(view.status in ("failed", "parked") for view in views):
        yield "agreement/attention differs from list", f"{causes} {[*map(_state, views)]}"


def _ended_steps(history):
    """Return the paths of the steps that have ended. A retry reopens the compensations that have failed."""
    ends = {}
    for event in history.events:
        if isinstance(event, STEP_ENDS):
            ends[event.path] = "undo/" in event.path and not getattr(event, "ok", True)
        elif isinstance(event, h.CompensationsRetried):
            ends = {path: False for path, reopens in ends.items() if not reopens}
    return {*ends}


async def _shown(player, views):
    tagged = filtered = []
    if any(view.version == 2 for view in views):
        tagged = _ids(await player.node.list(attributes={"tag": "t"}, limit=1000))
        filtered = _ids(await player.node.list(where='checkpoints.tag == "t"', limit=1000))
    for listed in views:
        view, history = await player.show(listed.id), await player.history(listed.id)
        if view is None or len(history.events) != view.events:
            continue
        if _state(view) != _state(listed):
            yield "agreement/list differs from show", f"{_state(listed)} {_state(view)}"
        if view.ended != isinstance(history.events[-1], h.RunEnded):
            yield "agreement/the status differs from the history", _state(view)
        has_tag = any(each.path == "tag" for each in history.of(h.CellSet))
        if view.version == 2 and has_tag and not (view.id in tagged and view.id in filtered):
            yield "agreement/a search misses a run", view.id
        closed = tuple(f"{each.path}[" for each in history.of(h.BranchesClosed))
        over = _ended_steps(history)
        detached = {each.path for each in history.of(h.AskDetached)}  # They outlive their groups.
        resolved = {each.path for each in history.of(h.StepResolved)}
        for wait in view.standing if view.status == "running" else ():
            is_over = (
                wait.path.startswith(closed) and wait.path not in detached
            ) or wait.path in over
            # The wait for a verdict only begins once its step's group has closed.
            if wait.path in resolved if wait.kind == "verdict" else is_over:
                yield (
                    f"agreement/show waits for a {wait.kind} that is over",
                    f"{view.id} {wait.path}",
                )
        for difference in _progress(view, history) if view.status == "running" else ():
            yield difference


def _progress(view, history):
    """`show` has each open `ForEach`, and counts as running the items in which the run waits."""
    closed = {each.path for each in history.of(h.BranchesClosed)}
    sizes = {each.path: each.n for each in history.of(h.BranchesOpened) if each.path not in closed}
    shown = {each.path: each.total for each in view.progress}
    expected = {path for path in sizes if path.rpartition("/")[2].startswith("each")}
    if not (expected <= shown.keys() and shown.items() <= sizes.items()):
        yield "agreement/progress differs from the history", f"{view.id} {shown} {sizes}"
    # An item that waits for a compensation has no step under its own path.
    is_complete = len(view.standing) < 20 and not any("undo/" in s.path for s in view.standing)
    for each in view.progress:
        inside = [step.path for step in view.standing if step.path.startswith(f"{each.path}[")]
        items = {path.removeprefix(each.path).partition("]")[0] for path in inside}
        started = each.done + each.failed + each.cancelled + each.running
        if started > each.total or (is_complete and each.running != len(items)):
            yield "agreement/progress differs from the pending steps", f"{view.id} {each} {inside}"


# ------------------------------------------------------------------ the other readers
async def check_readers(player):
    """Filters, pages, streams, local reads and the views of the cluster agree with the plain list."""
    await _check_lasting(player, _filters, _streams, _cluster)


async def _filters(player, views):
    node = player.node
    for status in STATUSES:
        expected = _ids(view for view in views if view.status == status)
        if _ids(await node.list(status, limit=1000)) != expected:
            yield "agreement/list by status differs from list", status
        if sum(row.runs for row in await node.count(where=f'status == "{status}"')) != len(
            expected
        ):
            yield "agreement/a filtered count differs from list", status
    if _ids(await node.list(name=FLOW, version=1, limit=1000)) != _ids(
        view for view in views if (view.name, view.version) == (FLOW, 1)
    ):
        yield "agreement/list by version differs from list", _ids(views)
    if views:
        middle = views[len(views) // 2].started_at
        after, before = (datetime.fromtimestamp((middle + ms) / 1000, UTC) for ms in (-100, 100))
        found = {*_ids(await node.list(started_after=after, started_before=before, limit=1000))}
        distances = {view.id: abs(view.started_at - middle) for view in views}
        if any((run in found) != (ms < 100) for run, ms in distances.items() if abs(ms - 100) > 1):
            yield "agreement/list by time differs from list", f"{found} {distances}"
    page = await node.list(limit=1)
    paged = [*page]
    while page:
        page = await node.list(limit=1, after=page.after)
        paged += page
    if _ids(paged) != _ids(views):
        yield "agreement/pages differ from list", _ids(paged)


async def _streams(player, views):
    node = player.node
    flows = [view for view in views if view.name == FLOW]
    async with aclosing(node.changes(where=f'workflow == "{FLOW}"', limit=100)) as changes:
        if len(views) < 100 and _ids(await anext(changes)) != _ids(flows):
            yield "agreement/changes differs from list", _ids(views)
    for view in views if "retention" not in player.story else ():
        if _state(await node.show(view.id, local=True)) != _state(view):
            yield "agreement/a local show differs from list", view.id
        events = (await node.history(view.id, local=True)).events
        if len(events) < 2:
            continue
        async with aclosing(node.follow(view.id, generation=view.generation, position=1)) as follow:
            steps = await anext(follow)
        if [*map(h.decode, steps.events)] != [*map(h.decode, events[1 : 1 + len(steps.events)])]:
            yield "agreement/follow from a position differs from the history", view.id


async def _cluster(player, _views):
    node = player.node
    deployed = {each.version: each for each in await node.definitions() if each.state != "removed"}
    for version, view in deployed.items():
        definition = await node.definition(FLOW, version)
        code = player.definition(player.workflows[version])
        if not view.meaning_hash == definition.meaning_hash == code.meaning_hash:
            yield "agreement/a definition differs from its code", view
        if any((await node.missing([code]))[0].values()):
            yield "agreement/a deployed version is missing", view
    if "schedule" in player.story and [each.id for each in await node.schedules()] != ["s"]:
        yield "agreement/schedules misses a schedule", ""
    if _ids(await node.nodes()) != _ids((await node.status()).nodes):
        yield "agreement/nodes differs from status", ""
    if "raftoral_" not in await node.metrics():
        yield "agreement/metrics are empty", ""


async def check_queries(player, run):
    """A query sees the cells of the history, and no state in which the code cannot be seen."""
    node, history = player.node, await player.history(run)
    cells = await player.ask("query", run, node.query(run, "cells", consistent=True, returns=dict))
    tag = await player.ask("query", run, node.query(run, "tag", consistent=True))
    if not player.record.tally.judges(
        run_changed=not history.events or history != await player.history(run)
    ):
        return
    recorded = {each.path: each.value for each in history.of(h.CellSet)}
    if cells.outcome == "ok" and cells.value != recorded:
        player.report("agreement/a query differs from the history", f"{run} {cells.value}")
    generations, _ = arguments(history.events[0].input)
    # A run executes no code before its queue admits it, and the error says so.
    queued = any(isinstance(each, h.Paused) for each in history.events[1:2]) and not recorded
    explained = queued and "has not started its first step" in str(tag.value)
    if isinstance(tag.value, QueryFailed) and generations[0][2].get("cell") and not explained:
        player.report("agreement/a query fails before the first line", tag.value)


# ------------------------------------------------------------------ versions
async def check_version(player, request, before):
    """A new run takes the version that was asked for, or one that has a share of new runs."""
    history = await player.history(request.run, 0)
    if request.outcome == "ok" and player.record.tally.judges(expired=not history.events):
        shares = [
            each.version for each in [*before, *await player.node.definitions()] if each.share
        ]
        allowed = [request.action["version"]] if "version" in request.action else shares
        if history.events[0].version not in allowed:
            player.report(
                "agreement/a run takes a version without a share", f"{request.run} {before}"
            )


async def check_canary(player):
    """A canary beyond its failure limit is rolled back, if an older version can take its runs."""
    node = player.node
    if not player.record.accepted(None, "canary"):
        return
    has_older = any(
        each.version == 1 and each.state == "active" for each in await node.definitions()
    )
    for _ in range(ROLLBACK_S // 5):
        request = await player.ask("compare_versions", "", node.compare_versions(FLOW, 2))
        if not player.record.tally.judges(no_comparison=request.outcome != "ok"):
            return
        if request.value.verdict != "beyond" or request.value.rolled_back or not has_older:
            break
        await asyncio.sleep(5)
    else:
        player.report("agreement/a canary beyond its limit is not rolled back", request.value)
    lenient = await node.compare_versions(FLOW, 2, max_failed=99, min_runs=1000)
    if lenient.verdict != "too_early" and not lenient.rolled_back:
        player.report("agreement/a comparison ignores its limit", lenient)


# ------------------------------------------------------------------ at the end
def streams_agree(record):
    """`follow` yields each generation whole, and `watch` ends with the end of the run."""
    histories = record.histories.get("r0", ())
    if record.tally.skips(
        run_expired=not histories or not all(history.events for history in histories)
    ):
        return
    done = {each.do for each in record.accepted("r0", "follow", "watch") if each.outcome == "ok"}
    for generation in record.tally.judged(
        range(max(record.followed) + 1) if "follow" in done else ()
    ):
        # A migration rewrites the first event.
        followed = record.followed.get(generation, [])[1:]
        if followed != histories[generation].events[1:]:
            kinds = [type(event).__name__ for event in followed]
            yield "agreement/follow differs from the history", f"generation {generation}: {kinds}"
    if "watch" in done:
        last = record.watched[-1]
        if [each.status for each in histories[last.generation].of(h.RunEnded)] != [last.status]:
            yield "agreement/watch ends otherwise than the history", _state(last)


def results_agree(record):
    """`run` returns the result of its run."""
    for request in record.accepted(None, "run"):
        view = record.views.get(request.run)
        earlier = record.histories[view.id] if view and record.restarts(view.id) else []
        results = [each.events[-1].value for each in earlier if each.completed]
        is_judged = request.outcome == "ok" and record.tally.judges(expired=not view)
        if is_judged and request.value not in [view.result, *results]:
            yield "agreement/run returns another result than show", request.run


def schedule_counts_its_runs(record):
    """A schedule has fired as often as it has started runs, and counts each refused start as left out."""
    manual = record.accepted(None, "trigger_schedule", "backfill_schedule")
    if record.schedule and record.tally.judges(fired_by_caller=manual):
        # A signal with start replaces the record of a refused start.
        seen = [*record.views.values(), *(each.before for each in record.accepted(None, "signal"))]
        refused = {
            view.id for view in seen if view and is_scheduled(view.id) and is_unstarted(view)
        }
        runs = [run for run in record.views if is_scheduled(run) and run not in refused]
        if len(runs) != record.schedule.fired or len(refused) > record.schedule.left_out:
            detail = f"{record.schedule} {runs} {refused}"
            yield "agreement/a schedule miscounts its runs", detail


def _check_exported(player, view):
    """The history that was exported before its run expired replays on the code."""
    if view.name == FLOW and view.version in player.workflows and not is_unstarted(view):
        history = player.archive.exports[view.id, view.generation]
        if divergence := divergence_of(history, player.code(player.workflows[view.version])):
            player.report("agreement/an exported history diverges", f"{view.id} {divergence}")


def check_lockstep(player):
    """The debugger's replay of a history does what the node's does."""
    for run, histories in player.record.histories.items():
        for history in histories:
            first = history.events[0] if history.events else None
            if first is None or first.name != FLOW or first.version not in player.workflows:
                continue
            code = player.code(player.workflows[first.version])
            node, debugger = (
                replay_of(run, history, code, lockstep=each) for each in (False, True)
            )
            # A node notices an unrecorded event only at the next yielded one, so the debugger may diverge earlier.
            both_diverge = type(node) is type(debugger) is int and debugger <= node
            if player.record.tally.judges(both_diverge=both_diverge) and node != debugger:
                player.report(
                    "agreement/the debugger's replay differs from the node's",
                    f"{run} {node} {debugger}",
                )


async def check_replay(player):
    """A fork of all but the last event does no work, and ends as the run did. An expired history replays too."""
    record, calls = player.record, player.services.calls

    def end(view):
        return view.status, view.result, view.error and view.error.name

    # A run that has ended need not replay on code that was amended later.
    amended_at = max((each.ended for each in record.accepted(None, "amend")), default=0)
    replayable = [
        view
        for view in record.views.values()
        if not record.tally.skips(
            run_terminated=view.status == "terminated", run_amended=view.ended_at <= amended_at
        )
    ]
    for number, view in enumerate(replayable[:2]):
        count = len(calls)
        try:
            copy = await player.node.fork(view.id, view.events - 1, new_id=f"copy{number}")
        except UnknownRun, ResultExpired:
            record.tally.judges()
            _check_exported(player, view)
            continue
        except RaftoralError:
            record.tally.judges(fork_refused=True)
            continue
        record.tally.judges()
        again = await player.node.wait(copy.id, 30, or_parked=True)
        if end(view) != end(again) or len(calls) != count:
            detail = f"{view.id} {end(view)} {end(again)} {again.reason} {calls[count:]}"
            player.report(f"agreement/the replay of a {view.status} run is {again.status}", detail)


LAWS = (streams_agree, results_agree, schedule_counts_its_runs)

"""Bugs to plant, at least one for each law. `make mutants` runs them; see `tests.harness.runs.hunting`."""

from __future__ import annotations

import asyncio
import copy
import logging
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple
from unittest.mock import patch

from raftoral import (
    RaftoralError,
    RetryPolicy,
    RunConflict,
    RunEnded,
    Unavailable,
    UnknownRun,
    otel,
)
from raftoral.interface.facade import RunCalls
from raftoral.interface.operations import cluster, runs
from raftoral.interface.operations.deletion import Delete
from raftoral.interface.operations.schedules import PauseSchedule, ShowSchedule
from raftoral.machines import declarations, deduplication, keyspace, send_queue, settling
from raftoral.machines.children import children, earlier_children, waiting_children
from raftoral.machines.queues import grants, key_rates, queue_limits, queued_runs, queues
from raftoral.machines.records import generation_counters, purged_runs
from raftoral.machines.records.runs import Run
from raftoral.machines.retry import causes, deferred, effectless, outcomes
from raftoral.machines.runs import deletion, lifecycle, mail, update_mail
from raftoral.machines.schedules import schedules
from raftoral.machines.starts import signal_starts, starting
from raftoral.owner import attempt_events, capacity, decisions, endings, stops, updates
from raftoral.owner.barrier import Barrier, Behind
from raftoral.owner.core import RunOwner
from raftoral.owner.mailboxes import Backlogs
from raftoral.owner.snapshot import Snapshot
from raftoral.replay import bugs
from raftoral.replay.activity import context
from raftoral.replay.activity.remembered import Memory
from raftoral.replay.activity.streams import Buffer
from raftoral.replay.checking import idle_loops
from raftoral.replay.effects.sagas import Undo
from raftoral.replay.errors import failures
from raftoral.replay.history import AttemptOutcome, TimerFired, decode
from raftoral.replay.joins import Join
from raftoral.replay.scheduler import Scheduler
from raftoral.runtime.base.sealing import Sealer
from raftoral.runtime.cluster import compaction
from raftoral.runtime.control.deletion import Deletions
from raftoral.runtime.control.family import Family
from raftoral.runtime.control.retry import refused_updates
from raftoral.runtime.control.retry.cuts import Cuts
from raftoral.runtime.control.retry.retry_and_fork import ForkService
from raftoral.runtime.control.retry.retry_versions import RetryVersions
from raftoral.runtime.definitions.canaries import Canaries
from raftoral.runtime.execution.activities.attempts import Attempts
from raftoral.runtime.execution.activities.streams import StreamWriter
from raftoral.runtime.execution.activities.throttle import Throttle
from raftoral.runtime.handlers import Handlers
from raftoral.runtime.history import histories
from raftoral.runtime.history import streams as stream_reading
from raftoral.runtime.schedules import specs
from raftoral.runtime.schedules.alarms import AlarmRunner
from raftoral.runtime.schedules.schedules import Schedules
from tests.harness.runs import coordination_bugs, hazard_bugs, hold_bugs, regressions
from tests.harness.runs.checks.resources import LEFT_BOOKED
from tests.harness.runs.generator import (
    COORDINATED,
    DECLARED,
    ONLY_HOLDS,
    WITH_BUGS,
    WITH_CONTESTS,
    WITH_HAZARDS,
    WITH_LOOPS,
    WITH_TURNS,
)
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.stack.mutants import OWNER_MUTANTS


class Planted(NamedTuple):
    """A bug, and the name of the law that catches it.

    To save time, only stories whose JSON has all words of ``needs`` are played: the features that the bug is in.
    """

    law: str
    mutant: Mutant
    needs: str = ""
    first: int = 0
    """The lowest seed whose story can have those features."""
    place: str = "node"


def _only_first(right):
    return lambda txn, key, record, *rest: not record.known and right(txn, key, record, *rest)


def _keep_causes(right):
    def cut(self, options):
        found = right(self, options)
        return found._replace(kept=sorted({*found.kept, *found.causes}))

    return cut


def _end_delay(right):
    def resume(context, run, command):
        if run.live and run.starts_at and not run.user_paused:
            lifecycle.end_delay(context, run)
            return ["ok", "running"]
        return right(context, run, command)

    return resume


def _bug(law, name, owner, attribute, make, needs=""):
    return Planted(law, Mutant(name, owner, attribute, make), needs)


def _of_the_owner(law, name, needs):
    (mutant,) = [each for each in OWNER_MUTANTS if each.name == name]
    return Planted(law, mutant, needs)


def _handling(law, name, kind, wrong, needs=""):
    """Return a bug in the handler of one kind of operation. ``wrong`` gets the right handlers and the operation."""

    def make(right):
        def call(self, op):
            if type(op) is kind:
                return wrong(lambda other: right(self, other), op)
            return right(self, op)

        return call

    return _bug(law, name, Handlers, "call", make, needs)


# ------------------------------------------------------------------ wrong handlers
async def _ignore(_call, _op):
    return None


def _with(**arguments):
    """Return a handler that replaces arguments."""

    def wrong(call, op):
        vars(op := copy.copy(op)).update(arguments)
        return call(op)

    return wrong


def _responding(change):
    """Return a handler whose response is ``change(response, operation)``."""

    async def wrong(call, op):
        return change(await call(op), op)

    return wrong


def _raising(error):
    async def wrong(_call, _op):
        raise error("planted")

    return wrong


async def _hide_refusals(call, op):
    with suppress(RaftoralError):
        await call(op)


def _acknowledging(right):
    async def delete(*arguments, **options):
        with suppress(RunConflict):
            return await right(*arguments, **options)
        return 0

    return delete


async def _outwait_the_run(call, op):
    with suppress(RunEnded):
        return await call(op)
    return await asyncio.Event().wait()


async def _deliver_twice(call, op):
    await call(op)
    with suppress(RaftoralError):
        await _with(id=f"{op.id} again")(call, op)


async def _start_over(call, op):
    started = decode((await call(runs.History(id=op.id))).events[0])
    await call(
        runs.Start(workflow=started.name, input=started.input, id=op.id, policy="retry_failed")
    )
    return started.generation + 1


def _past_work(owner, attribute, replacement):
    """Return a handler of retries with a bug that shows only if they also go back past work."""

    async def wrong(call, op):
        with (
            patch.object(effectless, "refusal", return_value=""),
            patch.object(owner, attribute, replacement),
        ):
            return await call(op)

    return wrong


def _lose_a_failed_run(view, _op):
    if view.status == "failed":
        raise UnknownRun(view.id)
    return view


def _log_an_exception(response, _op):
    logging.getLogger("raftoral").error("planted", exc_info=ValueError())
    return response


def _raise_in_a_callback(response, _op):
    asyncio.get_running_loop().call_soon(int, "planted")
    return response


# ------------------------------------------------------------------ wrong functions
def _returning(value):
    return lambda _right: lambda *_args, **_kwargs: value


def _ignore_abandonment(right):
    def cancel(self, *arguments):
        if not self.root.scopes.is_abandoned:
            right(self, *arguments)

    return cancel


def _responding_with(value):
    async def wrong(*_args, **_kwargs):
        return value

    return lambda _right: wrong


def _unchanged(_right):
    async def wrong(_self, value, *_more):
        return value

    return wrong


def _count_the_next_attempt(right):
    return lambda wait, state: right(wait, state)._replace(attempts=wait.attempt)


def _prefer_the_timeout(right):
    """The owner fires the timeout first, and does not ask its group to check that the mailbox is empty."""
    decide_rightly = decisions._decide_signal

    def decide(wait, state):
        if wait.due is not None and state.signal(wait.effect.name):
            return decisions.Settle(TimerFired(wait.path))
        return decide_rightly(wait, state)

    def advance(self, replay):
        with (
            patch.object(decisions, "_decide_signal", decide),
            patch.object(Backlogs, "must_be_empty", return_value=[]),
        ):
            return right(self, replay)

    return advance


def _misnumber_the_root(right):
    def identify(self, step="", attempt=0):
        return right(self, step, attempt if step else 1)

    return identify


def _report_nothing(_right):
    return lambda _context, run, _event: run


def _restart_nothing(_right):
    return lambda _context, run, _pause: run


def _restart_without_progress(right):
    def restart(context, run, pause):
        if run.generation < 9:  # It would never stop otherwise.
            signal_starts.note_progress(context.txn, run)
        return right(context, run, pause)

    return restart


def _delete_the_mail(right):
    def mark_ended(context, run, event, **options):
        if event.status == "completed":
            keyspace.clear(context.txn, keyspace.run_prefix(run.id) + mail.SIGNAL.box + b"/")
        return right(context, run, event, **options)

    return mark_ended


def _refuse_every_update(_right):
    def refuse(_wait, _handler, _argument, event, _pace):
        return event._replace(ok=False, answer=["No", "", {}])

    return refuse


def _continue_last(right):
    def continue_first(self, branch, value):
        right(self, branch, value)
        self._ready.rotate(-1)

    return continue_first


def _forget_the_order(right):
    return lambda *mailbox: None if right(*mailbox) is None else mail.Arrival(0, 0)


def _start_only_awaited(right):
    def post(context, message):
        is_start = isinstance(message, send_queue.Begin)
        detached = is_start and not children.parent_of(message.parent).awaited
        return 0 if detached else right(context, message)

    return post


def _compensate_twice(right):
    def add(self, path, compensation):
        right(self, path, compensation)
        right(self, f"{path}-again", compensation)

    return add


def _ignore_the_concurrency(right):
    return lambda reader, queue, now: right(reader, queue._replace(granted=0), now)


def _oldest_first(right):
    return lambda limits, order, _held, _last_grant: right(limits, order, 0, 0)


def _keep_permits(right):
    def store(context, queue):
        before = queues.find(context.txn, queue.name)
        right(context, queue._replace(granted=max(queue.granted, before.granted if before else 0)))

    return store


def _one_more_attempt(right):
    def repeats(self, failure, attempt, *more, **options):
        return right(self, failure, attempt - 1, *more, **options)

    return repeats


def _fire_late(right):
    return lambda due, state, event: right(due + 3000, state, event)


def _skip_to_the_newest(right):
    def page_from(state, run, generation, position):
        return right(state, run, run.generation, position if generation == run.generation else 0)

    return page_from


def _return_no_result(right):
    async def run(*args, **kwargs):
        await right(*args, **kwargs)

    return run


def _name_no_attempt(right):
    return lambda self, context, data: right(self, replace(context, attempt=1), data)


def _buffer_twice(right):
    return lambda *arguments: [right(*arguments) for _ in range(2)]


def _keep_the_sink(right):
    def mark_over(self, attempt):
        sink = attempt.context.pulse.sink
        right(self, attempt)
        attempt.context.pulse.sink = sink

    return mark_over


def _skip_an_item(right):
    return lambda mark, offset, batches: right(mark, offset and offset + 1, batches)


def _matching_nothing(_right):
    return lambda _sent: object()


def _no_steps(_right):
    async def steps(*_):
        return []

    return steps


DEFAULTS_AS_INPUT = Planted(
    "accounting/a recorded step is done again",
    Mutant(
        "retry: replace a child for a new default", deduplication, "input_digest", _matching_nothing
    ),
    "call deploy retry work",
    place="edits",
)

# fmt: off
MUTANTS = (
    *(Planted("liveness/a run parks without a cause in the story", hang()) for hang in regressions.REGRESSIONS),
    *(Planted(law, mutant, needs, COORDINATED) for law, needs, mutant in coordination_bugs.BUGS),
    *(Planted(law, mutant, needs, WITH_HAZARDS, place) for law, needs, place, mutant in hazard_bugs.BUGS),
    *(Planted(law, mutant, needs, ONLY_HOLDS) for law, needs, mutant in hold_bugs.BUGS),
    Planted("accounting/a fixed run ends otherwise than without its bug",
            Mutant("clean up after a bug", bugs, "bug_in_flight", _returning((None, False))), first=WITH_BUGS),
    Planted("resources/a run parks after its clean-up",
            Mutant("repeat no cancellation", RunOwner, "_repeated_cancel", _returning(None)), first=WITH_BUGS),
    *(Planted(law, mutant, needs, WITH_TURNS) for law, needs, mutant in hold_bugs.TURN_BUGS),
    Planted("accounting/a move drops a step",
            Mutant("move a busy loop", idle_loops, "_why_busy", _returning("")), first=WITH_LOOPS),
    Planted("limits/a move changes the end of a timer",
            Mutant("move without the timers", idle_loops, "first_events", _returning([])), first=WITH_LOOPS),
    _bug("liveness/a run stays ", "report no child's end",
         children, "report_end", _report_nothing, '"call",'),
    _handling("liveness/update gets no response", "let an update outwait its run",
              runs.Update, _outwait_the_run, "update"),
    _bug("liveness/the schedule starts nothing", "take every schedule for busy",
         schedules, "_is_busy", _returning(True), "overlap"),

    _handling("accounting/pause has no effect", "ignore pause", runs.Pause, _ignore, '"pause"'),
    _handling("accounting/a repeated retry gets another response", "ignore the generation of a retry",
              runs.Retry, _with(generation=None), "twice"),
    _handling("accounting/a dry run takes effect", "retry in a dry run", runs.Retry, _with(dry_run=False), "dry_run"),
    _handling("accounting/a step in doubt gets another key", "retry with new keys",
              runs.Retry, _with(new_keys=True), "work960")._replace(first=WITH_HAZARDS),
    _handling("accounting/a retry ignores its version", "retry on the run's own version",
              runs.Retry, _with(version=None), '"retry" "version"'),
    _handling("accounting/a start ignores its policy", "join under every policy",
              runs.Start, _with(policy="join"), "start_again reject"),
    _handling("accounting/a callback that nothing waits for accepts a call", "accept every heartbeat",
              runs.BeatCallback, _hide_refusals, 'callback race "beat"'),
    _handling("accounting/set_queue has no effect", "ignore set_queue", cluster.PutQueue, _ignore, "hold"),
    _handling("accounting/pause_schedule has no effect", "pause no schedule", PauseSchedule, _ignore, "pause_schedule"),
    _handling("accounting/a started run is unknown", "lose failed runs", runs.Show, _responding(_lose_a_failed_run)),
    _handling("accounting/a message is received twice", "deliver signals twice", runs.Signal, _deliver_twice, "signal"),
    _bug("accounting/an update gets the response of another", "compare updates by id alone",
         update_mail, "_payload_digests", _returning([b"same"]), "update"),
    _bug("accounting/an unread signal is not shown", "delete unread signals at the end",
         settling, "mark_ended", _delete_the_mail),
    _handling("accounting/a completed run refuses a signal with start", "send a signal without its start",
              runs.Signal, _with(start=None, input={}, version=None, queue=None, key="", priority=5, labels={}),
              "with_start"),
    _bug("agreement/a run has other labels than its origin", "give a child no labels",
         starting, "_labels_of", lambda right: lambda start, old: "" if start.parent else right(start, old), "child"),
    _bug("agreement/a run has other labels than its origin", "take the labels of a repeated start",
         starting, "_labels_of", lambda _: lambda start, _old: start.labels, "retry_failed"),
    _bug("agreement/an attempt has other labels than its run", "give an attempt no labels",
         context, "decode_labels", _returning({})),
    _bug("accounting/a signal with start is left unread", "restart no run at its end",
         signal_starts, "restart_if_signalled", _restart_nothing, "with_start"),
    _bug("accounting/a run restarts without a signal", "restart a run whose signals are all received",
         mail, "has_signal_with_start", _returning(True), "with_start"),
    _bug("accounting/a run restarts without progress", "count a run's end as progress",
         signal_starts, "restart_if_signalled", _restart_without_progress, "with_start"),
    _bug("accounting/an update is refused without a cause", "refuse every update",
         updates, "_run_handler", _refuse_every_update, "update"),
    _bug("accounting/a timeout passes over a message", "prefer a due timeout to a signal",
         RunOwner, "_advance", _prefer_the_timeout, "signal timeout"),
    _bug("accounting/a race takes the younger signal", "ignore the order of arrival",
         mail, "oldest_arrival", _forget_the_order, "either"),
    _bug("accounting/a race drops its winner", "prefer a cancellation to the winner of a race",
         Join, "has_winner", lambda _right: False, "either plain cancel"),
    _of_the_owner("accounting/a message is consumed and dropped", "take from two mailboxes at once", "either"),
    _bug("liveness/a run parks without a cause in the story", "replay no handler",
         Snapshot, "differs", _returning(False), 'tally "crash"'),
    _handling("accounting/a callback's history contradicts its response", "ignore fail_callback",
              runs.FailCallback, _ignore, "callback reject"),
    _bug("accounting/a started child does not exist", "start no detached child",
         send_queue, "post", _start_only_awaited, "abandon"),
    _bug("accounting/a child belongs to an earlier run", "reuse: count generations from 0 again",
         generation_counters, "add", _returning(None), "reuse_id signal"),
    _bug("accounting/a replacement drops an unread signal", "replace: keep no signals",
         starting, "_inherits_signals", _returning(False), "start_again retry_failed signal"),
    _handling("accounting/a recorded step is done again", "retry from the start",
              runs.Retry, _start_over, "work retry"),
    _handling("accounting/a retry decides a wait differently", "retry: go back, and forget how the waits ended",
              runs.Retry, _past_work(outcomes, "record", lambda *arguments: arguments[-1]), '["book" ["nap" work0'),
    _bug("liveness/a retry does not revive its child", "retry: leave failed children as they are",
         deferred, "is_overruled", _returning(True), '"call", retry'),
    _bug("liveness/a retry does not attempt its cause", "retry: reuse the failures of the causes",
         causes._EndedHistory, "cut", _keep_causes, "retry"),
    _bug("accounting/a retry goes back past work", "retry: go back past work",
         effectless, "refusal", _returning(""), "book retry"),
    _handling("accounting/a retry does refused work", "retry: go back past a refusal",
              runs.Retry, _past_work(refused_updates, "explain", lambda *_: None),
              '"refuses":true,"cleanup":true retry')._replace(first=COORDINATED),
    _bug("accounting/an outcome denies a step's work", "take an interrupted attempt for one that never started",
         endings, "outcome_of_interruption", _returning(AttemptOutcome.NOT_STARTED), "work takes race"),
    _bug("accounting/a completed run has bypassed work", "retry: guess the causes, as without a cut",
         Cuts, "plan", lambda _: lambda *_: asyncio.sleep(0, b""), "try1"),
    _handling("accounting/work starts after terminate", "ignore terminate",
              runs.Terminate, _ignore, 'work :"terminate"'),
    _handling("accounting/a cancelled run continues as new", "ignore cancel", runs.Cancel, _ignore, '"do":"cancel"'),

    _bug("resources/a lease stays open", "interrupt clean-up", Scheduler, "_defer_for_cleanup", _returning(False)),
    _of_the_owner(LEFT_BOOKED, "cut off what may have worked", "book"),
    _bug("resources/a booking is released twice", "compensate twice", Undo, "add", _compensate_twice, "book"),
    _bug("resources/an abandoned child keeps a booking", "complete the saga of an abandoned child",
         Scheduler, "_cancel", _ignore_abandonment, '"call", book race'),
    _bug("resources/a child outlives its close policy", "close no child",
         children, "close_all", _returning(None), "close work"),
    _bug("resources/a permit of the queue of steps stays", "keep permits",
         queues, "store", _keep_permits, "step_queue"),

    _bug("limits/an attempt is counted that never started", "count the attempt that waits at a deadline",
         decisions, "_deadline_event", _count_the_next_attempt, "deadline"),
    _bug("limits/runs exceed their concurrency", "clean up in a run that was never admitted",
         queued_runs, "was_never_admitted", _returning(False), 'run_queue lease "do":"cancel"'),
    _bug("limits/a step has too many attempts", "attempt once more",
         RetryPolicy, "repeats", _one_more_attempt, "work script tries"),
    _bug("limits/failed attempts exceed their share of a history", "record every failed attempt",
         attempt_events, "may_omit", _returning(False), "failures_recorded tries script"),
    _bug("limits/a retry delay is not kept", "ignore a retry delay",
         failures, "requested_delay", _returning(0), "limited tries"),
    _bug("limits/a same part is repeated", "forget parts", Memory, "recall", _returning(None), "part same script"),
    _bug("limits/steps exceed the rate of their key", "ignore the rate of a key",
         key_rates, "review", _returning(False), "rate_per_key")._replace(first=DECLARED),
    _bug("accounting/a write of a queue changes another limit", "replace all limits",
         queue_limits, "merged", lambda _: lambda _name, _old, new, _named: new, "edit_queue")._replace(first=DECLARED),
    _bug("accounting/an edit of a schedule changes another setting", "lose the labels in an edit",
         specs, "merged", lambda right: lambda *given: replace(right(*given), labels={}),
         "edit_schedule")._replace(first=DECLARED),
    _bug("accounting/a release does not change its schedule", "keep the first declaration",
         declarations, "accept", _only_first, "declared release")._replace(first=DECLARED),
    _bug("accounting/a removed schedule stays", "withdraw no schedule",
         Schedules, "withdraw", _responding_with(None), "declared")._replace(first=DECLARED),
    _bug("limits/steps exceed their concurrency", "ignore the concurrency of steps",
         grants, "_next_call", _ignore_the_concurrency, "step_queue"),
    _bug("limits/runs exceed their concurrency", "ignore the concurrency of runs",
         grants, "_next_call", _ignore_the_concurrency, "run_queue"),
    _bug("limits/children exceed their concurrency", "ignore the concurrency of children",
         grants, "_next_call", _ignore_the_concurrency, "child_queue"),
    _bug("limits/a fair queue passes over a key", "start the oldest call of a fair queue",
         grants, "_ready_key", _oldest_first, "fair run_queue"),
    _bug("liveness/a run stays in its queue", "queue a child after its parent's permit",
         Family, "holder_of_queue", _responding_with(None), "child_queue"),
    _bug("accounting/pause omits a child that keeps running", "report no child of a paused run",
         Family, "running_children", _responding_with([]), '"pause" "call",'),
    _bug("accounting/pause lists a child that has stopped", "report every child of a paused run",
         Family, "_stopped", _responding_with([]), '"pause" "start",'),
    _bug("limits/runs of a schedule overlap", "take no schedule for busy",
         schedules, "_is_busy", _returning(False), "overlap"),
    _bug("limits/a long history is reported as short", "count only committed events",
         capacity, "is_long", lambda right: lambda length, size, _: right(length, size, ()), "long_after"),
    _bug("limits/a short history is reported as long", "report every history as long",
         capacity, "is_long", _returning(True), "long_after"),
    _bug("limits/a timer is late", "fire timers late", decisions, "_settle_when_due", _fire_late, "nap"),
    _bug("limits/work outlasts its timeout", "ignore timeouts",
         Attempts, "_check_limits", _returning(None), "work hang timeout"),

    _handling("agreement/count by status differs from list", "miss a row of a count",
              runs.Count, _responding(lambda rows, _: rows[1:])),
    _handling("agreement/attention differs from list", "need no attention",
              runs.Attention, _responding(lambda view, _: replace(view, causes=[]))),
    _bug("agreement/a span has no parent", "trace: give the first span of a run another id",
         otel._Spans, "_id", _misnumber_the_root, "call"),
    _handling("agreement/a search misses a run", "find no attributes",
              runs.List, _responding(lambda views, op: [] if op.attributes else views), "cell deploy"),
    _handling("agreement/list by time differs from list", "ignore the times of a list",
              runs.List, _with(started_after=None, started_before=None), "survey"),
    _handling("agreement/a local show differs from list", "show a stale copy",
              runs.Show, _responding(lambda view, op: replace(view, events=view.events - op.local)), "survey"),
    _handling("agreement/progress differs from the history", "show no progress",
              runs.Show, _responding(lambda view, _: replace(view, progress=[])), '["each" look'),
    _handling("agreement/progress differs from the pending steps", "count every item as running",
              runs.Show, _responding(lambda view, _: replace(
                  view, progress=[replace(each, running=each.total) for each in view.progress])), '["each" look limit'),
    _handling("agreement/nodes differs from status", "list no node",
              cluster.Nodes, _responding(lambda *_: []), "survey"),
    _handling("agreement/a query differs from the history", "query no checkpoint",
              runs.Query, _responding(lambda *_: {}), "query"),
    _handling("agreement/a run takes a version without a share", "ignore the version of a start",
              runs.Start, _with(version=None), "launch"),
    _bug("agreement/a canary beyond its limit is not rolled back", "roll no canary back",
         Canaries, "_check", _responding_with(None), 'canary "limit":true fail'),
    _bug("agreement/follow differs from the history", "follow only the newest generation",
         histories, "_page_from", _skip_to_the_newest),
    _bug("agreement/run returns another result than show", "return no result",
         RunCalls, "run", _return_no_result, '"run"'),
    _handling("agreement/a schedule miscounts its runs", "count a run of a schedule twice",
              ShowSchedule, _responding(lambda view, _: replace(view, fired=2 * view.fired)), "overlap"),
    _handling("agreement/the replay of a completed run is completed", "fork from the start",
              runs.Fork, _with(position=1)),
    _bug("agreement/the debugger's replay differs from the node's", "lockstep: let other branches overtake a held one",
         Scheduler, "_continue_first", _continue_last, "cell"),
    _handling("agreement/an exported history diverges", "export without the second event",
              runs.History, _responding(lambda view, _: replace(view, events=[view.events[0], *view.events[2:]],
                                                                times=view.times[: max(len(view.times) - 1, 1)])),
              "retention"),

    _bug("agreement/an item differs from what was emitted", "stream no number of an attempt",
         Buffer, "add", _name_no_attempt, "emits tries script"),
    _bug("accounting/a stream repeats or misses an item", "stream each item twice",
         Buffer, "add", _buffer_twice, "emits"),
    _bug("accounting/an attempt emits after its successor", "stream the items of an attempt that is over",
         Attempts, "_mark_over", _keep_the_sink, "emits tries hang timeout"),
    _bug("accounting/a result lacks its items", "stream items after their result",
         StreamWriter, "hold", _returning(False), "emits"),
    _bug("agreement/a live reader differs from the stream", "stream from the second item after an id",
         stream_reading, "items_of", _skip_an_item, "emits"),

    _bug("accounting/a child or a live run is deleted", "delete: acknowledge what is refused",
         Deletions, "delete", _acknowledging, "delete"),
    _handling("accounting/a family that has ended is not deleted", "delete: refuse every run",
              Delete, _raising(RunConflict), "delete"),
    _bug("accounting/a deleted run is still there", "delete: leave the descendants",
         deletion, "_descendants", _returning(()), "delete call"),
    _handling("accounting/a deletion miscounts its runs", "delete: count one run more",
              Delete, _responding(lambda runs, _: runs + 1), "delete"),
    _handling("accounting/a deletion takes a run that it should not", "delete: ignore a dry run",
              Delete, _with(dry_run=False), "delete dry_run"),
    _bug("accounting/a deleted run starts again", "delete: free the id",
         purged_runs, "add_tombstone", _returning(None), "delete"),
    _bug("errors/a deleted payload is still stored", "delete: keep the log in a compaction",
         compaction, "_drop_applied_entries", _returning(None), "delete compact signal"),

    _bug("accounting/an expired child is executed again", "retry: forget the earlier children",
         earlier_children, "requested_again", _returning(()), "call0 retention"),

    Planted("limits/a run starts early", Mutant("delay: end it with a resume", lifecycle, "_resume", _end_delay),
            "delay", WITH_BUGS),
    Planted("limits/a run that waits for an operator is cancelled",
            Mutant("time limit: ignore operators", Run, "needs_operator", lambda _: False), "limit", WITH_BUGS),
    Planted("limits/a run that waits for an operator is cancelled",
            Mutant("time limit: ignore children", waiting_children, "has_any", _returning(False)),
            "limit /0/call", WITH_BUGS),
    Planted("limits/a time limit is late",
            Mutant("time limit: watch no alarm", AlarmRunner, "on_alarm_set", _returning(None)), "limit", WITH_BUGS),

    _bug("liveness/a run stays running at compute", "throttle: release no attempt",
         Throttle, "_end_wait", _returning(None), "throttled"),

    Planted("accounting/a later message passes an earlier one",
            Mutant("barrier: hold no message", Barrier, "holds", _returning(None)), "contest", WITH_CONTESTS),
    Planted("accounting/a callback's result is lost silently",
            Mutant("barrier: name no result", mail, "describe_unread", _returning([])), "contest", WITH_CONTESTS),
    Planted("liveness/a contest does not end",
            Mutant("barrier: hold all messages", Barrier, "holds", _returning(Behind.DELIVERY)), "contest outbox",
            WITH_CONTESTS),

    DEFAULTS_AS_INPUT,
    Planted("accounting/a stop repeats work", Mutant("stop: claim no attempt", stops, "is_held_if_cut_off",
            _returning(False)), "work takes restart", place="stops"),
    Planted("resources/several forks release one booking",
            Mutant("fork: take no saga over", RetryVersions, "copied_sagas", _no_steps), "book fork cancel"),

    _bug("advice/retry is offered and refused", "offer every retry",
         ForkService, "add_retry_refusal", _unchanged, "retry"),

    _bug("errors/a payload is stored in plain text", "store events in plain text",
         Sealer, "seal_event", _unchanged, "encrypted"),
    _handling("errors/signal is unavailable in the calm", "take no signal",
              runs.Signal, _raising(Unavailable), "signal"),
    _handling("errors/cancel raises KeyError", "raise an undocumented error",
              runs.Cancel, _raising(KeyError), "cancel"),
    _handling("errors/an exception is logged", "log an exception", runs.Start, _responding(_log_an_exception)),
    _handling("errors/an error escapes to the loop", "raise in a callback",
              runs.Start, _responding(_raise_in_a_callback)),
)
# fmt: on

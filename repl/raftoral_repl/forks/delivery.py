"""Delivers an *ask*, a step on another run, whose target is a run of the same fork.

A *fork* is the debugger's in-memory copy of a history and its children, with a change applied (`builder`). Suppose that
a parent sends the update `add(3)` to its child, and the user's edit makes that `add(5)`. The recorded response is then
wrong, and the child's own code must compute the new one:

    parent    RunAsked          `decide` returns it, and `post` puts the update into the child's mailbox
    child     UpdateAnswered    its handler has run; `MailIndex` notes that under the message's id
    parent    AskEnded          `decide` has found that response

An ask's *verb* is "signal", "update", "cancel" or "result", which waits for the target's end. The first two carry a
message, and only their requests have a ``name``.

The sender's code may cancel an ask before its reply. The ask then ends as *stopped*, unless the reply is needed to know
whether there is work to undo. If that reply is slow, the ask is *detached*: the code goes on, and the ask ends later.

The outcomes are those of a real cluster. All state follows from the histories, so a fork can start between a message
and its response. A *generation* is one history of a run id; continue-as-new starts the next. A `ForkRun` is one
generation in the fork, and its ``mail`` is its `MailIndex`.
"""

from __future__ import annotations

from bisect import insort_left
from typing import TYPE_CHECKING, NamedTuple

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.ids import Millis, digest_of
from raftoral.owner.asks import BLOCKING_MS_MAX
from raftoral.owner.attempt_events import STOPPED
from raftoral.owner.decisions import Later
from raftoral.replay import history as h
from raftoral.replay.history import AttemptOutcome
from raftoral_repl.forks.asks import end_of
from raftoral_repl.history import Message

if TYPE_CHECKING:
    from raftoral.replay.waits import AskWait
    from raftoral.values import Value
    from raftoral_repl.forks.fork_run import ForkRun


class Deliver(NamedTuple):
    """The decision to add an event of an ask that the fork delivers."""

    event: h.RunAsked | h.AskDetached | h.AskEnded


def decide(sender: ForkRun, wait: AskWait, target: ForkRun) -> Deliver | Later:
    """Return the next action for an ask: an event to add, or `Later` to wait.

    ``target`` is the first generation of the run that it names, and ``target.newest`` the current one.
    """
    request = sender.mail.requests.get(wait.path)
    if request is None:
        return Deliver(_first_event(sender, wait, target.newest))
    # `partial` marks an ask as stopped. A detached ask was cancelled, so it counts as stopped if its reply is a
    # failure.
    if (reply := _reply(wait, request, target)) is not None:
        return Deliver(reply._replace(partial=wait.is_detached and not reply.ok))
    if not wait.cancelling:
        return Later()
    return _decide_cancelled(sender, wait, request, target)


def _decide_cancelled(
    sender: ForkRun, wait: AskWait, request: h.RunAsked, target: ForkRun
) -> Deliver | Later:
    """Return the next action for an ask that is being cancelled, and has no reply yet.

    Suppose that the update `reserve` has the compensation `release`, which undoes it. If the target has received
    `reserve`, only the reply shows whether there is anything to release, so the step waits for that. Otherwise it ends.
    """
    if wait.effect.options.undo is None:
        # A wait for a run's result changes nothing there.
        return Deliver(_stopped(wait, may_have_effect=request.verb != "result"))
    if receiver_of(request, target) is None:
        return Deliver(_stopped(wait, may_have_effect=False))
    if wait.is_detached:
        return Later()
    # The step blocks its branch for a limited time. It is then detached, and goes on waiting in the background.
    cancelled_at = sender.cancelled_at.setdefault(wait.path, sender.now())
    until = Millis(cancelled_at + BLOCKING_MS_MAX)
    return Deliver(h.AskDetached(wait.path)) if sender.now() >= until else Later(until)


def _first_event(sender: ForkRun, wait: AskWait, target: ForkRun) -> h.RunAsked | h.AskEnded:
    """Return the request of an ask, or its end if it cannot be sent."""
    request, verb = h.decode(wait.request), wait.effect.verb
    assert isinstance(request, h.RunAsked)
    if wait.cancelling:
        return _stopped(wait, may_have_effect=False)
    # A run that waited for itself could wait forever.
    if target is sender and verb in ("update", "result"):
        text = f"run {sender.id} cannot wait for its own {verb}; name another run"
        return end_of(wait, WorkflowFailed("SelfWait", text))
    try:
        if request.name:
            # Build the message only to validate its payload.
            _message(request, target)
    except UsageError as error:
        return end_of(wait, error)
    # Cancelling a run again succeeds, even if the first cancellation has ended it.
    is_repeated = verb == "cancel" and target.mail.is_cancelled
    if target.end is not None and verb != "result" and not is_repeated:
        text = f"run {target.id} has ended" + (
            f"; it accepts no more {verb}s" if request.name else ""
        )
        return end_of(wait, WorkflowFailed("RunEnded", text))
    # The message's id is derived from its step, so it is the same whenever the fork is built again.
    step = f"{sender.id}\n{sender.generation}\n{wait.path}"
    return request._replace(id=f"ask-{digest_of(step)}")


def _reply(wait: AskWait, request: h.RunAsked, target: ForkRun) -> h.AskEnded | None:
    """Return the end of an ask that was sent, or None while its target has not replied."""
    end = target.newest.end
    if request.verb == "result":
        return None if end is None else _from_target(wait, end.status == "completed", end.value)
    # A signal or a cancellation has no response, so it has succeeded once it was sent.
    if request.verb != "update":
        return end_of(wait, None)
    if (receiver := receiver_of(request, target)) is None:
        if end is None:
            return None
        text = f"run {target.id} is {end.status}; it ended without receiving the update"
        return end_of(wait, WorkflowFailed("RunEnded", text))
    match receiver.mail.received[request.id]:
        case h.UpdateAnswered(ok=ok, answer=value) | h.UpdateResponded(ok=ok, value=value):
            return _from_target(wait, ok, value)
        case h.UpdateAccepted() if not receiver.has_ended:
            return None
        # The handler was abandoned, or its generation has ended before it responded.
        case _:
            text = f"run {target.id} accepted update {request.name}, but did not respond"
            return end_of(wait, WorkflowFailed("Unanswered", text))


def _from_target(wait: AskWait, ok: bool, value: Value) -> h.AskEnded:
    """Return the end of an ask with the target's own result or failure."""
    # The outcome of a failure says whether there may be work to undo. The target's own failure counts as none.
    outcome = "" if ok else AttemptOutcome.NO_EFFECT.value
    return h.AskEnded(
        wait.path, wait.call, ok, value, attempts=0, cleanup=wait.cleanup, outcome=outcome
    )


def _stopped(wait: AskWait, *, may_have_effect: bool) -> h.AskEnded:
    """Return the end of an ask that was cancelled before its reply."""
    outcome = AttemptOutcome.UNKNOWN if may_have_effect else AttemptOutcome.NOT_STARTED
    return h.AskEnded(
        wait.path,
        wait.call,
        ok=False,
        value=STOPPED,
        attempts=0,
        cleanup=wait.cleanup,
        partial=True,
        outcome=outcome.value,
    )


def receiver_of(request: h.RunAsked, target: ForkRun) -> ForkRun | None:
    """Return the generation of ``target`` that has received a message, or None."""
    return next((each for each in target.generations() if request.id in each.mail.received), None)


def _message(request: h.RunAsked, target: ForkRun) -> Message:
    payload = target.code.encode_message(request.verb, request.name, request.value)
    if request.verb == "signal":
        return Message("signal", request.name, payload, id=request.id)
    return Message("update", request.name, payload, id=request.id)


def post(sender: ForkRun, request: h.RunAsked, target: ForkRun, sequence: int) -> None:
    """Put a message into its target's mailbox, or cancel the target."""
    run = target.newest
    # A signal or an update.
    if request.name:
        message = _message(request, run)._replace(sequence=sequence)
        # `sequence` numbers the events of all runs, so the mailbox stays in the order of sending.
        insort_left(run.messages, message, key=lambda each: each.sequence)
    elif request.verb == "cancel" and not (run.has_ended or run.mail.is_cancelled):
        # `add_derived` adds an event that another run has caused. The request's value is the reason, if any.
        run.add_derived(h.CancelRequested(str(request.value) or f"run {sender.id} cancelled it"))


def withdraw(request: h.RunAsked, target: ForkRun | None) -> None:
    """Remove an unread update whose sender has stopped waiting."""
    if target is not None and request.verb == "update":
        run = target.newest
        run.messages = [each for each in run.messages if each.id != request.id]


def restore_mailboxes(top: ForkRun) -> None:
    """Post the messages that were sent before the start of a fork, and are unread there."""
    sent = [
        (sequence, request, run)
        for run in top.tree()
        for sequence, request in run.delivered_requests()
    ]
    for sequence, request, sender in sent:
        target = sender.find(request.target)
        is_open = request.path in sender.mail.requests and not sender.has_ended
        # A signal stays in the mailbox after its step has ended. An update is withdrawn.
        is_kept = is_open or request.verb == "signal"
        if is_kept and target is not None and receiver_of(request, target) is None:
            post(sender, request, target, sequence)


class MailIndex:
    """What one generation has sent and received."""

    def __init__(self) -> None:
        self.requests: dict[str, h.RunAsked] = {}
        """The asks that have not ended, by path."""
        self.received: dict[str, h.Event] = {}
        """The latest event about each message, by its id."""
        self.is_cancelled = False

    def add(self, event: h.Event) -> None:
        """Record the generation's next event."""
        if isinstance(event, h.RunAsked):
            self.requests[event.path] = event
        elif isinstance(event, h.AskEnded):
            self.requests.pop(event.path, None)
        elif isinstance(event, h.SignalReceived):
            self.received[event.signal_id] = event
        elif isinstance(
            event, h.UpdateAnswered | h.UpdateAccepted | h.UpdateResponded | h.UpdateAbandoned
        ):
            self.received[event.update_id] = event
        elif isinstance(event, h.CancelRequested):
            self.is_cancelled = True

"""Bugs to plant for the laws of `tests.harness.runs.checks.coordination`; see `tests.harness.runs.mutants`."""

from __future__ import annotations

from unittest.mock import patch

from raftoral.codec import pack
from raftoral.machines import ask_delivery, commands
from raftoral.machines.asks import waiters
from raftoral.machines.runs import mail, open_updates, signal_mail, update_mail
from raftoral.machines.starts import signal_starts
from raftoral.owner import asks
from raftoral.owner.core import RunOwner
from raftoral.owner.decisions import MarkCallback, Settle
from raftoral.replay.history import RunAsked
from tests.harness.runs.reading import ASK_ID
from tests.harness.sim.mutants import Mutant


def _nothing(_right):
    return lambda *_: None


def _deliver_twice(right):
    """Deliver a run's message again once it is received, as a late duplicate that nothing recognizes."""

    def receive(context, run, event):
        seen = mail.SIGNAL.find(context.txn, run.id, event.signal_id)
        right(context, run, event)
        if event.signal_id.startswith(ASK_ID) and not run.encrypted:
            context.txn.delete(mail.SIGNAL.seen_key(run.id, event.signal_id))
            again = commands.Signal(run.id, seen.name, event.signal_id, pack(event.value))
            signal_mail.signal(context, again)

    return receive


def _deliver_a_copy(right):
    def deliver(context, run, kind, seen, mail_id, payload, **options):
        for suffix in ("", "-copy") if mail_id.startswith(ASK_ID) else ("",):
            right(context, run, kind, seen, mail_id + suffix, payload, **options)

    return deliver


def _store_another(right):
    def store(context, run, update_id, seen, ok, value):
        right(context, run, update_id, seen, ok, "another" if ok else value)

    return store


def _abandon_at_once(right):
    def accept(context, run, event):
        right(context, run, event)
        open_updates.abandon(context, run, event)

    return accept


def _acknowledge_refusals(right):
    def conclude(context, waiter, result):
        right(context, waiter, ["ok", "delivered"] if waiter.verb == "signal" else result)

    return conclude


def _send_again(right):
    def decide(core, *arguments):
        with patch.object(RunOwner, "reused_answer", return_value=None):
            decision = right(core, *arguments)
        if isinstance(ask := decision.event, RunAsked):
            return Settle(ask._replace(id=f"{ask.id}-{core.run.generation}"))
        return decision

    return decide


def _stop_waiting(right):
    def decide(core, reader, wait, *arguments, **options):
        decision = right(core, reader, wait, *arguments, **options)
        is_withdrawal = isinstance(decision, MarkCallback)
        return asks._stop(wait, may_have_effect=False) if is_withdrawal else decision

    return decide


# fmt: off
BUGS = (
    ("accounting/a message id is received twice", '"verbs":["a" "signal7',
     Mutant("coordination: deliver a signal twice", signal_mail, "receive_signal", _deliver_twice)),
    ("accounting/a run receives what no step has sent", "verbs",
     Mutant("coordination: deliver twice, under two ids", mail, "deliver", _deliver_a_copy)),
    ("accounting/a response changes", "later submit",
     Mutant("coordination: store another response", update_mail, "store_response", _store_another)),
    ("accounting/an update has a false outcome", "later",
     Mutant("coordination: report an open update as unanswered", open_updates, "accept", _abandon_at_once)),
    ("accounting/an update has a false outcome", "forgets",
     Mutant("coordination: report an unanswered update as not received", open_updates, "close_all", _nothing)),
    ("liveness/a caller waits for an abandoned update", "forgets",
     Mutant("coordination: keep updates open in the next generation", open_updates, "close_all", _nothing)),
    ("accounting/an update with start starts nothing", '"start":true',
     Mutant("coordination: restart for no update", signal_starts, "_must_restart", _nothing)),
    ("accounting/an ask has a false outcome", '"result","a"',
     Mutant("coordination: acknowledge a refused signal", ask_delivery, "_conclude", _acknowledge_refusals)),
    ("accounting/an ask takes effect twice", '"at":"r0" retry',
     Mutant("coordination: send again after a retry", asks, "_decide_unsent", _send_again)),
    ("resources/an ask is not compensated", 'undo_verb "cancel","gap":0.5,"at"',
     Mutant("coordination: stop waiting for an accepted update", asks, "decide", _stop_waiting)),
    ("accounting/a fork acts on the child of its source", '"at":"r0","position"',
     Mutant("coordination: let a fork ask any run", asks, "_refusal", _nothing)),
    ("liveness/a run stays ", '["result"',
     Mutant("coordination: tell no waiter of a run's end", waiters, "report_end", _nothing)),
)
"""The law that catches each bug, the words that a story needs for it, and the bug."""
# fmt: on

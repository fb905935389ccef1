"""Bugs of release 0.4 that left runs hanging, as mutants: ``with planted(on_newest_waits_for_idle()): ...``."""

from raftoral.machines.queues import queues
from raftoral.machines.runs import callbacks
from raftoral.owner import decisions
from raftoral.replay.history import CallbackEnded
from raftoral.runtime.execution.replays.version_changes import VersionChanges
from raftoral.runtime.queues.leader import QueueLeader
from tests.harness.sim.mutants import Mutant


def on_newest_waits_for_idle():
    """A run that continues on the newest version hangs if its code yields an event before its first wait."""

    def make(right):
        def move_to_newest(self, cached):
            core = cached.core
            if core.run.wants_newest and core.run.owner == self._node and not core.idle():
                return True
            return right(self, cached)

        return move_to_newest

    return Mutant("on_newest waits until the run is idle", VersionChanges, "move_to_newest", make)


def leader_forgets_queued_runs():
    """Runs in a queue with a rate stop starting, unless a step uses a queue of the same group."""

    def make(right):
        def check(self, group, seen):
            right(self, group, seen)
            state = self._routing.state(group)
            if group not in self._proposals and not any(queues.sessions(state)):
                self._led[group] = None

        return check

    return Mutant("the leader forgets a queue in which only runs wait", QueueLeader, "_check", make)


def owner_names_the_earlier_timeout():
    """The group refuses a callback's failure forever once both its timeout and its heartbeat have expired."""

    def make(right):
        def callback(wait, state):
            decision = right(wait, state)
            has_both = isinstance(decision, decisions.Settle) and wait.beat and wait.due
            if has_both and state.last_beat(wait.path) + wait.beat <= wait.due:
                failure = [callbacks.HEARTBEAT_TIMEOUT, "its holder was silent too long", {}]
                return decisions.Settle(CallbackEnded(wait.path, False, failure))
            return decision

        return callback

    return Mutant(
        "the owner names a callback's earlier timeout", decisions, "_decide_callback", make
    )


REGRESSIONS = (
    on_newest_waits_for_idle,
    leader_forgets_queued_runs,
    owner_names_the_earlier_timeout,
)

"""The owner of a run, told what happens and asked what it does: one story a file.

Commands: ``run NAME`` begins a run that node 1 owns; ``ready`` asks node 1 what is to be done;
``commit`` has the group apply the oldest proposal, ``lose`` loses it. ``end PATH`` ends an attempt, with
``value=`` or ``error=``; ``beat PATH`` tells how far it is, ``part PATH NAME`` that a part has a result.
``permit PATH`` has its queue let it begin, ``cut PATH`` has its node stop it. ``interrupt PATH``
ends it without an outcome, as a stop does, and ``refuse PATH`` as an exiting process does. ``restart``
kills node 1 and starts it again. ``signal``, ``update``, ``cancel``, ``pause``, ``resume``, ``time ms=`` and
``owner node=`` reach the group from outside.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftoral.codec import pack
from raftoral.errors import WorkflowFailed
from raftoral.ids import NodeId, RunId
from raftoral.machines import commands
from raftoral.machines.events import OwnerChanged, Settled, Signalled
from raftoral.machines.records import runs
from raftoral.owner import interruptions, protocol
from raftoral.owner.core import RunOwner
from raftoral.registry.python import start_python
from raftoral.replay.display.describe import describe
from raftoral.replay.effects.repetition import Repetition
from raftoral.replay.history import decode
from raftoral.replay.interpreter import Replay
from tests import transcript
from tests.machines.group import Group
from tests.owner import flows

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager

    from raftoral.ids import Millis
    from raftoral.kv import Reader
    from raftoral.replay.waits import ComputeWait
    from tests.transcript import Block

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))
R = RunId("r")


class Story:
    """One run in one group, and the core of its owner on node 1."""

    def __init__(self) -> None:
        self.group = Group(members=2)
        self.proposed: list[protocol.Ready] = []
        self.owner: RunOwner

    # -------------------------------------------------------------- `protocol.OwnerEnvironment`
    @property
    def reader(self) -> Reader:
        """The group's state."""
        return self.group.state

    def now(self) -> Millis:
        """Return the group's clock."""
        return self.group.now  # type: ignore[return-value]

    def random_below(self, below: int) -> int:
        """Return no chance at all."""
        return below // 2

    def repetition(self, wait):
        """Return what the call declares. An activity that it only names has ``retry=True``."""
        return max(Repetition.of(wait.effect.call), Repetition.AFTER_REFUSAL)

    def is_limited(self, wait: ComputeWait) -> bool:
        """Return whether a step has a queue."""
        return wait.effect.options.place is not None

    def paced(self, events: Sequence[bytes]) -> Sequence[bytes]:
        """Return the events."""
        return events

    def pace(self) -> None:
        """Do nothing, since there is no time limit."""

    def guarded(self) -> AbstractContextManager[object]:
        """Return a context that guards nothing."""
        return pytest.MonkeyPatch.context()

    # -------------------------------------------------------------- commands
    def handle(self, block: Block) -> str:
        """Do what a block says; return what came of it."""
        words = block.words()
        values = {key: found[0] for key, found in block.args.items() if found}
        lines = getattr(self, f"do_{block.name}")(*words, **values)
        return "\n".join(lines or ["ok"])

    def do_run(self, name: str) -> None:
        """Begin a run, in a new group."""
        self.group = Group(members=2)
        vars(self).pop("owner", None)
        self.proposed.clear()
        workflow = flows.registry.workflows[name, 1]
        self.group.apply(commands.StartRun(R, name, 1, "m", pack({}), 0))  # type: ignore[arg-type]
        self.do_owner("1")
        self.owner = RunOwner(NodeId(1), self.group.run(), self)
        replay = Replay(R, lambda started: start_python(workflow, started))
        self.owner.begin(replay, runs.history(self.reader, R))

    def do_restart(self) -> list[str]:
        """Have the process of node 1 end and begin again: only what the group knows is left."""
        replay = self.owner.replay
        assert replay is not None
        result = self._apply(commands.Publish(NodeId(1), f"boot {self.group.index}"))
        self.owner = RunOwner(NodeId(1), self.group.run(), self)
        self.owner.begin(Replay(R, replay._begin_body), runs.history(self.reader, R))
        return _words(result)

    def do_beat(self, path: str, value: str) -> None:
        """Have an attempt tell how far it is."""
        self.owner.step(protocol.HeartbeatReported(path, value))

    def do_permit(self, path: str, held: str = "yes") -> None:
        """Have a queue give a permit, or (``held=no``) have the place in it lost."""
        self.owner.step(protocol.PermitChanged(path, held == "yes"))

    def do_cut(self, path: str) -> None:
        """Have the node stop an attempt whose permit is not sure any more."""
        self.owner.step(protocol.AttemptInterrupted(path, interruptions.PERMIT_LOST))

    def do_interrupt(self, path: str) -> None:
        """End an attempt without an outcome."""
        self.owner.step(protocol.AttemptHeld(path, begun=True))

    def do_refuse(self, path: str) -> None:
        """End an attempt whose process cannot continue it."""
        self.owner.step(protocol.StepRefused(path, "its process exits", ran=True))

    def do_part(self, path: str, name: str, value: str) -> None:
        """Have an attempt come to the end of a part."""
        self.owner.step(protocol.PartDone(path, name, value))

    def do_ready(self) -> list[str]:
        """Ask what is to be done."""
        ready = self.owner.ready()
        lines = [f"go on behind {part} of {path}" for path, part, error in ready.parts if not error]
        lines += [f"refuse {part} of {path}" for path, part, error in ready.parts if error]
        lines += [f"drop {path}" for path in ready.drop]
        lines += [f"stop {path}{'' if cut else ', which goes on'}" for path, cut in ready.stop]
        lines += [f"begin {wait.path}, attempt {wait.attempt}" for wait in ready.begin]
        lines += [f"ask for a permit for {wait.path}" for wait, _ in ready.queue]
        lines += [f"wake {path} in {at - self.now()} ms" for path, at in ready.wake]
        if ready.settle is not None:
            self.proposed.append(ready)
            lines += [f"settle {describe(decode(data))}" for data in ready.settle.events]
            lines += ["settle that all cells are set"] if ready.settle.caught_up else []
        if ready.hand_over:
            lines.append(f"hand over: {ready.hand_over}")
        if ready.park is not None:
            lines.append(f"park: {ready.park}")
        return lines or ["nothing"]

    def do_commit(self) -> list[str]:
        """Have the group apply the oldest proposal."""
        if not self.proposed:
            return ["nothing is proposed"]
        ready = self.proposed.pop(0)
        assert ready.settle is not None
        result = self._apply(ready.settle)
        if result[0] == "refused":
            self._refuse(ready, result[1], result[2])
        return _words(result)

    def do_lose(self) -> None:
        """Lose the oldest proposal on its way."""
        self._refuse(self.proposed.pop(0), "proposal_dropped", "lost")

    def _refuse(self, ready: protocol.Ready, code: str, why: str) -> None:
        assert ready.settle is not None
        self.owner.step(protocol.SettlementRefused(ready.settle, ready.round, code, why))

    def do_end(self, path: str, value: str = "done", error: str = "") -> None:
        """End an attempt."""
        outcome: Any = WorkflowFailed(error, "no luck") if error else value
        self.owner.step(protocol.AttemptEnded(path, outcome))

    def do_signal(self, name: str, value: str = "") -> list[str]:
        """Send a signal."""
        count = len(self.group.history())
        return _words(self._apply(commands.Signal(R, name, f"s{count}{value}", pack(value))))

    def do_update(self, name: str, value: str = "") -> list[str]:
        """Send an update."""
        return _words(self._apply(commands.Update(R, name, f"u{value}", pack(value))))

    def do_cancel(self) -> list[str]:
        """Ask the run to stop."""
        return _words(self._apply(commands.Cancel(R, "enough")))

    def do_pause(self) -> list[str]:
        """Pause the run."""
        return _words(self._apply(commands.Pause(R, "lunch")))

    def do_resume(self) -> list[str]:
        """Let the run go on."""
        return _words(self._apply(commands.Resume(R)))

    def do_time(self, ms: str) -> None:
        """Let time pass, and have everything looked at."""
        self.group.now += int(ms)
        self.owner.mark_all()

    def do_owner(self, node: str) -> list[str]:
        """Give the run to a node."""
        run = self.group.run()
        return _words(self._apply(commands.HandOver(R, run.epoch, "moved", NodeId(int(node)))))

    def do_history(self) -> list[str]:
        """Show the history."""
        return [describe(event) for event in self.group.history()]

    def _apply(self, command: commands.Command) -> Any:
        result = self.group.apply(command)
        for event in self.group.events if hasattr(self, "owner") else ():
            match event:
                case Settled(run, base, events):
                    self.owner.step(protocol.Committed(run, base, events))
                case OwnerChanged(run):
                    self.owner.step(protocol.OwnerChanged(run))
                case Signalled(_, name):
                    self.owner.step(protocol.MailArrived(name))
                case _:
                    pass
        return result


def _words(result: Any) -> list[str]:
    return [" ".join(map(str, result[:3]))]


@pytest.mark.sampled
@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_the_owner_does_what_the_transcript_says(path: Path, rewrite: bool) -> None:
    """What the owner is told decides what it does, step by step."""
    transcript.run(path, Story().handle, rewrite=rewrite)


def test_there_are_stories() -> None:
    """The transcripts are where the test looks for them."""
    assert len(TRANSCRIPTS) >= 5

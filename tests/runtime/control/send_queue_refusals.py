"""The helpers of `test_send_queue_refusals.py` that other tests use too."""

from raftoral.machines import commands, send_queue
from raftoral.machines.context import CommandContext
from tests.runtime.control.send_queues import World


class Refusing(World):
    """One group, which refuses the messages whose numbers are in ``blocked``."""

    def __init__(self):
        super().__init__(1, seed=1)
        self.blocked, self.accepted, self.batches = set(), [], 0

    def post(self, to, size=0):
        """Send a message to a run, and return its number."""
        message = send_queue.Say(to, commands.Cancel(to, "x" * size).encode())
        number = send_queue.post(CommandContext(self.state(1), 0, 0), message)
        self.leaders[1].poll(1)
        return number

    def commit(self, group, command):
        """Respond to deliveries, and apply everything else."""
        inner = [*map(commands.decode, getattr(commands.decode(command), "commands", ()))]
        numbers = [each.number for each in inner if isinstance(each, commands.Delivered)]
        if not numbers:
            return super().commit(group, command)
        self.batches += 1
        self.accepted += [each for each in numbers if each not in self.blocked]
        refusal = ["refused", "unavailable", "not yet"]
        return ["ok", [refusal if each in self.blocked else ["ok", ""] for each in numbers]]

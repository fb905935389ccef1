"""An application with an outbox whose cluster grows and is restored, for SQLAlchemy and for Django."""

from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from raftoral.runtime.cluster import manager
from raftoral.transactions import relay
from tests.restoring import restore_open
from tests.waiting import until


@durable
def credit(text: str) -> Flow[None]:
    """Write one entry."""
    yield from Compute("post", "post", f"+{text}")


@durable(retention="1ms", id_retention="1ms")
def payment(text: str) -> Flow[None]:
    """Write an entry, and after a signal another in a child. The last step is repeated whenever the run is."""
    yield from Compute("post", "post", f"-{text}")
    yield from ReceiveSignal("go")
    yield from CallWorkflow("credit", credit, text)
    yield from Compute("finish", "finish", text)


class Bank:
    """A database, and its clusters one after another. ``start`` and ``signal`` commit a row of the outbox."""

    def __init__(self, folder, query, post, start, signal, databases=()):
        self.query, self._start, self._signal = query, start, signal
        self._folder, self._data, self._post = folder, folder / "data", activity("post")(post)
        self._databases = databases
        self.finished = Counter()
        """How often each payment has reached its end."""
        query("create table entries (entry text)")

    def registry(self):
        """Return the application."""

        async def finish(text):
            self.finished[text] += 1

        activities = [self._post, activity("finish", idempotent=True)(finish)]
        return Registry(
            workflows=[payment, credit], activities=activities, databases=self._databases
        )

    @contextmanager
    def node(self, backup=None, registry=None, **options):
        """Run the last cluster again, or a new one from a backup. It purges runs only in `settle`."""
        if backup is not None:
            self._data = self._data.with_name(f"{self._data.name}+")
            restore_open(backup, self._data)
        options |= {"data": self._data, "listen": "127.0.0.1:0", "groups": 2}
        with (
            patch.multiple(relay, POLL_S=0.02, RETRY_S=0.05),
            patch.object(manager, "FORGET_EVERY_TICKS", 10**9),
            BlockingNode(registry or self.registry(), **options) as node,
        ):
            yield node

    def backup(self, node):
        """Return the file of a new backup."""
        file = self._folder / f"{self._data.name}.backup"
        file.write_bytes(b"".join(node.backup()))
        return file

    def start(self, prefix, count):
        """Start payments, and return their ids."""
        run_ids = [f"{prefix}-{number}" for number in range(count)]
        for each in run_ids:
            self._start(payment, [each], id=each)
        return run_ids

    def release(self, run_ids):
        """Let payments finish, and return their ids."""
        for each in run_ids:
            self._signal(each, "go")
        return run_ids

    def settle(self, node, but=()):
        """Wait until all rows are delivered, and the payments have ended and are purged."""
        until(lambda: not self.query("select 1 from raftoral_outbox where state <> 'delivered'"))
        with patch.object(manager, "FORGET_EVERY_TICKS", 1):
            until(lambda: {each.id for each in node.list(name="payment")} == {*but})

    def check(self, once, twice):
        """Check how often each payment has run, and that it has written each of its entries once."""
        assert self.finished == Counter([*once, *twice, *twice])
        entries = sorted(row[0] for row in self.query("select entry from entries"))
        assert entries == sorted(sign + each for each in (*once, *twice) for sign in "+-")


def check_growths_around_restores(bank, count):
    """Back up, grow, work, restore, grow again and restart; then restore the grown cluster."""
    with bank.node() as node:
        ended, live = bank.release(bank.start("ended", count)), bank.start("live", count)
        bank.settle(node, but=live)
        backup = bank.backup(node)
        node.grow_groups(4)
        lost = bank.release([*live, *bank.start("lost", count)])
        bank.settle(node)
    assert bank.query("select 1 from raftoral_outbox where length(cluster_id) > 16")
    with bank.node(backup) as node:
        node.grow_groups(6)
        ended += bank.release(bank.start("grown", count))
        bank.settle(node)
    bank.check(ended, lost)
    with bank.node() as node:
        ended += bank.release(bank.start("restarted", count))
        bank.settle(node)
        bank.check(ended, lost)
        backup = bank.backup(node)
        lost += bank.release(bank.start("lost-later", count))
        bank.settle(node)
    with bank.node(backup) as node:
        ended += bank.release(bank.start("last", 1))
        bank.settle(node)
    bank.check(ended, lost)

"""A plugin that runs the activities of any test on a worker: `pytest -p tests.through_worker FILE...`.

- A `Node` with a database gives its activities and its databases to a real `Worker`, which reaches it over HTTP.
- Any other owner gets a taker on its own loop, which may be virtual. That taker learns each function at its first call,
  since these tests register few of theirs.
"""

import copy
from dataclasses import replace
from itertools import count

import pytest

from raftoral import Node, Registry, Worker
from raftoral.codec import pack_record
from raftoral.registry import calls
from raftoral.registry.offers import Offer, Offers, offers_of
from raftoral.replay.effects import Activity
from raftoral.runtime.execution.activities.attempts import Attempts
from raftoral.runtime.execution.driver.executor import Executor
from raftoral.runtime.execution.remote import protocol
from raftoral.runtime.execution.remote.dispatcher import Dispatcher
from raftoral.runtime.execution.remote.sessions import Session
from raftoral.runtime.execution.remote.taker import Taker
from tests.harness.runs.virtual_stage import LockstepThreads

LEASE_S = 60
_jobs = []
_tests_with_jobs = []


class _Everything(frozenset):
    def __contains__(self, _name):
        return True


class _LoopbackOffers(Offers):
    """Sends each call that its owner could execute to a taker."""

    def __init__(self, registry, owner):
        super().__init__(registry)
        self.is_enabled, self.elsewhere = True, _Everything()
        ids = map(str, count())
        self._dispatcher = owner.dispatcher = owner.dispatcher or Dispatcher(
            owner, LEASE_S, ids.__next__, lambda _: False
        )
        self._dispatcher._invite = lambda _shape: False
        self._known = Registry(interceptors=registry.interceptors)
        attempts = Attempts(self._known, owner.tasks.queue.loop, 1)
        # Tests in virtual time have replaced these pools.
        attempts.threads.pools, attempts.processes.pool = owner.threads.pools, owner.processes.pool
        if isinstance(owner.threads.pools, LockstepThreads):
            owner.threads.pools.serve(attempts)
        taker = self.taker = Taker(
            self._known,
            attempts,
            self._call,
            ids.__next__,
            name="loopback",
            slots=1000,
            processes=1000,
        )
        self._offers, close = {}, owner.close
        owner.close = lambda: (taker.close(), close())

    def is_always_remote(self, activity):
        return activity in self.by_name

    def is_remote(self, call):
        if calls.why_not_callable(self._registry, call):
            return False
        name, (function, process) = call.activity, self._registry.implementation(call)
        activity = (
            Activity("any", function, process=process)
            if call.function
            else self._registry.activities[name]
        )
        activity.name = name
        self._known.activities[name] = self.taker.activities[name] = activity
        self._offers[name] = Offer.of(activity)
        self.by_name[name] = (self._offers[name],)
        self.taker.connect(1)
        return True

    async def _call(self, _owner, kind, data, wait_s):
        dispatcher = self._dispatcher
        if kind == "wait":
            return pack_record(
                await dispatcher.wait(protocol.read(protocol.Wait, data), "", wait_s)
            )
        if kind == "exchange":
            return pack_record(
                await dispatcher.exchange(protocol.read(protocol.Exchange, data), "")
            )
        session = dispatcher.open(protocol.read(protocol.Open, data), "", 0)
        session.offers = self._offers
        for backlog in dispatcher.backlogs.values():
            dispatcher._match(backlog)
        return pack_record(protocol.Opened(session.key, 1000 * LEASE_S, False))


def _add_takers(patch):
    init = Executor.__init__

    def with_taker(self, node, port, loader, attempts, *args, **options):
        if not (
            isinstance(attempts.offers, _LoopbackOffers) or hasattr(loader.registry, "on_worker")
        ):
            attempts.offers = _LoopbackOffers(loader.registry, attempts)
        loader.offers = attempts.offers
        init(self, node, port, loader, attempts, *args, **options)

    patch.setattr(Executor, "__init__", with_taker)


def _add_workers(patch):
    enter, stop, workers = Node._enter, Node.stop, {}

    async def enter_with_worker(node):
        whole = getattr(node.registry, "on_worker", node.registry)
        if not any(each.transactional for each in offers_of(whole).values()):
            await enter(node)
            return
        node.registry = copy.copy(whole)
        vars(node.registry).update(activities={}, databases=[], on_worker=whole)
        node.config = replace(node.config, http="127.0.0.1:0")
        await enter(node)
        token = await node.create_token(["work", "read", "values", "act"])
        worker = Worker(whole, node.url, token=token, stop_grace=node.config.stop_grace)
        workers[node] = await worker.start()

    async def stop_with_worker(node):
        if node in workers:
            await workers.pop(node).stop()
        await stop(node)

    patch.setattr(Node, "_enter", enter_with_worker)
    patch.setattr(Node, "stop", stop_with_worker)


def pytest_addoption(parser):
    """Add ``--one-case``."""
    parser.addoption("--one-case", action="store_true", help="run only each test's first case")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Apply ``--one-case``."""
    if config.getoption("one_case"):
        first = {item.function: item for item in reversed(items)}
        items[:] = [item for item in items if first[item.function] is item]


def pytest_configure(config):
    """Patch nodes and executors for the whole session."""
    patch, start = pytest.MonkeyPatch(), Session._start
    config.add_cleanup(patch.undo)
    _add_takers(patch)
    _add_workers(patch)
    patch.setattr(Session, "_start", lambda *args: _jobs.append(start(*args)))


def pytest_runtest_logfinish(nodeid):
    """Note whether a test has used a worker."""
    if _jobs:
        _tests_with_jobs.append(nodeid)
        _jobs.clear()


def pytest_terminal_summary(terminalreporter):
    """Print how many tests have used a worker."""
    terminalreporter.write_line(f"{len(_tests_with_jobs)} tests ran steps on a worker")

"""A process that joins a running gunicorn must boot, or the whole server exits."""

import os
import sys
from types import SimpleNamespace

import pytest

from raftoral import BlockingNode, DefinitionRefused
from raftoral.api import gunicorn, workers
from raftoral.errors import NodeStopped
from tests.runtime.definitions.releases import Project
from tests.waiting import until


@pytest.fixture
def new_node(tmp_path, monkeypatch):
    """Return a function that creates a node on the shared folder, with a workflow that records ``value``."""
    monkeypatch.setattr(workers, "POLL_INTERVAL_S", 0.02)
    project = Project(tmp_path, stage="unused")

    def create(value, **options):
        module = project.write(
            f"yield from Checkpoint('c', {value})\nyield from ReceiveSignal('go')"
        )
        options |= {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1}
        return BlockingNode(project.registry(module), **options)

    return create


def reload(monkeypatch):
    """Make this process a new worker of a running server."""
    worker = SimpleNamespace(booted=False)
    monkeypatch.setattr(gunicorn, "replacement_worker", lambda: worker)
    return worker


@pytest.mark.parametrize(
    ("age", "method", "expected"),
    [(3, "spawn_worker", False), (4, "spawn_worker", True), (2, "reload", True)],
)
def test_only_the_first_workers_are_no_replacements(monkeypatch, age, method, expected):
    """The server has three."""

    class Arbiter:
        def spawn_worker(self, worker):
            return gunicorn.replacement_worker() is worker

        def reload(self, worker):
            return self.spawn_worker(worker)

    monkeypatch.setitem(sys.modules, "gunicorn.arbiter", SimpleNamespace(Arbiter=Arbiter))
    worker = SimpleNamespace(pid=os.getpid(), age=age, cfg=SimpleNamespace(workers=3))
    assert getattr(Arbiter(), method)(worker) == expected


@pytest.mark.long
def test_a_refused_reload_boots_and_changes_nothing(new_node, monkeypatch):
    """Whether the old node is there when it starts or not. A first start still raises."""
    with new_node(1) as old:
        old.start("flow", id="a")
        until(lambda: len(old.history("a").events) > 1)
    with pytest.raises(DefinitionRefused):
        new_node(2).start()
    worker = reload(monkeypatch)
    with old, new_node(2) as forwarding:
        old.stop()
        forwarding.failed()
        assert forwarding.put_schedule("s", "flow", when="@yearly") is None
    with new_node(2) as refused:
        assert refused.put_schedule("s", "flow", when="@yearly") is None
        worker.booted = True
        with pytest.raises(NodeStopped, match="this code is refused"):
            refused.put_schedule("s", "flow", when="@yearly")
        with new_node(1) as restored:
            restored.signal("a", "go")
            assert restored.wait("a").status == "completed"
            assert restored.schedules() == []


@pytest.mark.long
def test_a_reload_may_change_the_addresses(new_node, monkeypatch):
    """They apply from the takeover."""
    reload(monkeypatch)
    with new_node(1) as old, new_node(1, http="127.0.0.1:0") as new:
        assert new.put_schedule("s", "flow", when="@yearly").id == "s"
        old.stop()
        until(lambda: new.url.startswith("http://"))

"""A backup from before the upgrade's finish is restored, and a child that the lost cluster had run starts again."""

from unittest.mock import patch

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from tests.restoring import restore_open
from tests.waiting import until


@activity(idempotent=True)
async def charge() -> str:
    return "charged"


@durable
def pay():
    return (yield from Compute("charge", charge))


@durable
def order():
    yield from ReceiveSignal("go")
    return (yield from CallWorkflow("pay", pay))


@pytest.mark.parametrize(
    ("format_number", "run_id", "line", "parks"),
    [(9, "Müller", b"2", True), (9, "Miller", b"2", False), (10, "Müller", b"3", False)],
)
def test_a_step_whose_key_may_differ_waits_for_a_person(
    tmp_path, format_number, run_id, line, parks
):
    options = {"listen": "127.0.0.1:0", "groups": 1}
    with (
        patch("raftoral.runtime.cluster.registration.NEWEST", format_number),
        BlockingNode(Registry.of(order, pay, charge), data=tmp_path / "old", **options) as node,
    ):
        node.start(order, id=run_id)
        backup = b"".join(node.backup())
    assert backup.startswith(b"raftoral backup " + line)
    (tmp_path / "backup").write_bytes(backup)
    # The restored cluster is lost too, and its own backup has the newest format.
    restore_open(tmp_path / "backup", tmp_path / "first")
    with BlockingNode(Registry.of(order, pay, charge), data=tmp_path / "first", **options) as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore_open(tmp_path / "backup", tmp_path / "new")
    with BlockingNode(Registry.of(order, pay, charge), data=tmp_path / "new", **options) as node:
        node.signal(run_id, "go")
        if parks:
            until(lambda: node.list(status="parked"))
            (child,) = node.list(status="parked")
            assert "idempotency key of release 2.0" in child.reason
            node.resume(child.id)
        until(lambda: node.show(run_id).status == "completed")

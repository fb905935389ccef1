"""A backup from before the upgrade's finish is restored, and a run of the lost cluster starts again."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    ReceiveSignal,
    Registry,
    Sleep,
    activity,
    current_attempt,
    durable,
    remember,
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


keys = []


@activity(idempotent=True)
def charge_by_key(part: str) -> None:
    def send():
        keys.append(current_attempt().idempotency_key)

    remember(part, send) if part else send()


@durable
def direct(step: str = "charge", part: str = ""):
    yield from Compute(step, charge_by_key, part)
    yield from Compute("fee", charge_by_key, part)


@durable(retention="1ms", id_retention="1ms")
def soon_forgotten():
    yield from Sleep("50ms")
    yield from Compute("charge", charge_by_key, "")


@durable
def mail():
    yield from Compute("mail", charge_by_key, "Müller").best_effort()


@contextmanager
def restored_from(tmp_path, format_number):
    keys.clear()
    registry = Registry.of(direct, soon_forgotten, mail, charge_by_key)
    options = {"listen": "127.0.0.1:0", "groups": 1}
    with (
        patch("raftoral.runtime.cluster.registration.NEWEST", format_number),
        BlockingNode(registry, data=tmp_path / "old", **options) as node,
    ):
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore_open(tmp_path / "backup", tmp_path / "new")
    with BlockingNode(registry, data=tmp_path / "new", **options) as node:
        yield node


def test_a_start_that_a_program_repeats_waits_if_its_key_may_differ(tmp_path):
    with restored_from(tmp_path, 9) as node:
        cases = {"Müller": "charge", "50%": "charge", "plain": "Gebühr", "skipped-ü": "charge"}
        for run_id, step in cases.items():
            node.start(direct, step, id=run_id)
            until(lambda run_id=run_id: node.show(run_id).park_code == "restored_repeat")
        assert keys == []

        node.resume("Müller")
        until(lambda: node.show("Müller").status == "completed")
        assert keys == ["M%C3%BCller/0/charge", "M%C3%BCller/0/fee"]

        # The lost cluster had made the first step, so the second may have been made too.
        node.skip("skipped-ü", "charge")
        until(lambda: "(fee)" in node.show("skipped-ü").reason)
        node.resolve("skipped-ü", "fee", "done")
        until(lambda: node.show("skipped-ü").status == "completed")
        assert len(keys) == 2

        node.start(direct, id="Miller").result(10)
        node.start(mail).result(10)
        node.start(soon_forgotten, id="late-ü")
        until(lambda: node.show("late-ü").park_code == "restored_repeat")

        # This verdict lets only one step run.
        keys.clear()
        node.resolve("50%", "charge", "again")
        until(lambda: "(fee)" in node.show("50%").reason)
        assert keys == ["50%25/0/charge"]


def test_new_runs_wait_no_longer_after_the_deadline(tmp_path):
    with (
        patch("raftoral.machines.cluster.old_keys.ID_RETENTION_MS", -3_600_000),
        restored_from(tmp_path, 9) as node,
    ):
        node.start(direct, id="Müller").result(10)
        assert len(keys) == 2


def test_a_part_whose_key_may_differ_waits_for_a_verdict(tmp_path):
    with restored_from(tmp_path, 9) as node:
        node.start(direct, "charge", "Müller", id="r")
        until(lambda: "key of release 2.0" in str(node.show("r")))
        assert keys == []
        until(lambda: node.attention())
        node.resolve("r", "charge", "again")
        until(lambda: keys == ["r/0/charge/M%C3%BCller"])


def test_nothing_waits_after_a_restore_of_this_releases_backup(tmp_path):
    with restored_from(tmp_path, 10) as node:
        node.start(direct, "Gebühr", "Müller", id="Müller").result(10)
        assert len(keys) == 2

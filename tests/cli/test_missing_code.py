"""`deploy` compares code with what the nodes have, and the ways out of a parked run need no missing code."""

from __future__ import annotations

import time
from contextlib import contextmanager
from decimal import Decimal
from typing import Literal, NewType

import pytest

from raftoral import BlockingNode, DefinitionRefused, Registry, activity
from raftoral.cli import main
from raftoral.registry.apps import load_app

TEXT = """
activity psp.refund(amount: decimal, why: string, by: string) -> string timeout 5s idempotent
workflow refund version 1 (amount: decimal) -> string {
  compute seen = psp.refund(amount, "broken", "ann")
  return seen
}
"""
User = NewType("User", str)


@activity("psp.refund")
def refund(amount: Decimal, why: Literal["broken", "late"], by: User | None) -> str:
    return f"{amount} {why} {by}"


@activity("psp.refund")
def changed(amount: int, why: str, by: str) -> str:
    return f"{amount} {why} {by}"


@pytest.fixture
def started(tmp_path, monkeypatch):
    @contextmanager
    def start(registry, **options):
        with BlockingNode(
            registry, data=tmp_path / "data", listen="127.0.0.1:0", groups=1, **options
        ) as node:
            monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
            yield node

    return start


@pytest.mark.long
def test_declarations_are_compared_with_the_signatures_on_the_nodes(started, tmp_path, capsys):
    good, bad = tmp_path / "good.rwf", tmp_path / "bad.rwf"
    good.write_text(TEXT)
    bad.write_text(TEXT.replace("decimal", "money<EUR>"))
    with started(Registry(activities=[refund])) as node:
        assert main(["deploy", str(bad), "--dry-run"]) == 1
        assert "`raftoral.Money` [RWF0702]" in capsys.readouterr().out
        with pytest.raises(DefinitionRefused, match="RWF0703"):
            node.deploy(TEXT.replace("-> string", "-> int"))
        assert node.definitions() == []
        assert main(["deploy", str(good)]) == 0
        assert main(["amend", str(bad)]) != 0
        assert "RWF0702" in capsys.readouterr().err
    with started(Registry(activities=[changed])) as node:
        assert main(["deploy", str(good)]) == 0
        assert "warning: refund version 1 does not match the activities" in capsys.readouterr().out
        assert not node.deploy(TEXT)[0].new


APP = """
from raftoral import Checkpoint, Compute, ReceiveSignal, Registry, durable

@durable(version={0}, since={0})
def order(step: str):
    yield from Checkpoint("status", "new")
    yield from Checkpoint({1}, 0)
    if step == "late":
        return (yield from Compute("step", "late"))
    yield from ReceiveSignal("go")
    return {0}

registry = Registry.of(order)
"""


def until_parked(node, run_id):
    assert node.wait(run_id, 20, or_parked=True).status == "parked"


@pytest.mark.long
def test_parked_runs_move_on_without_their_code(started, tmp_path, capsys):
    old, new = tmp_path / "orders_old.py", tmp_path / "orders_new.py"
    old.write_text(APP.format(1, "step"))
    new.write_text(APP.format(2, "'fits'"))
    with started(load_app(f"{old}:registry")) as node:
        for name, step in {"a": "fits", "b": "fits", "unfit": "other", "late": "late"}.items():
            node.start("order", step, id=name)
            while len(node.history(name).events) < 3:
                time.sleep(0.01)
        until_parked(node, "late")
        node.node.registry.activity("late")(lambda: 7)
        node.resume("late")
        assert node.wait("late", 20).result == 7
        assert main(["deploy", f"{new}:registry"]) == 1
        assert "would not continue" in capsys.readouterr().out
    with started(load_app(f"{new}:registry"), allow_incompatible_runs=True) as node:
        node.cancel("b")
        for name in ("a", "unfit"):
            until_parked(node, name)
        assert main(["deploy", f"{new}:registry"]) == 0
        assert "it stays parked on this one" in capsys.readouterr().err
        assert main(["migrate", "order", "--from", "1", "--to", "2"]) == 1
        shown = capsys.readouterr().out
        assert "run unfit is not compatible with order version 2" in shown
        assert "2 runs continue with order@2, 1 stay" in shown
        node.signal("a", "go")
        assert (node.wait("a", 20).result, node.wait("b", 20).status) == (2, "cancelled")

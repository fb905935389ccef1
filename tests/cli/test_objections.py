"""`replay-check` and `deploy` object to a release that would park a run, or let it use a wrong value."""

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.registry.apps import load_app
from tests.advice.following import cli, follow
from tests.waiting import until

pytestmark = pytest.mark.long

APP = """
from dataclasses import dataclass
from datetime import timedelta
from raftoral import Flow, Now, ReceiveSignal, Registry, SleepUntil, durable

@dataclass
class Plan:
    seats: int
    currency: str = "EUR"

@durable
def renewal(plan: Plan) -> Flow[Plan]:
    yield from SleepUntil((yield from Now()) + timedelta(days=30))
    return (yield from ReceiveSignal("change", Plan))

registry = Registry.of(renewal)
"""
FIELD = '    currency: str = "EUR"\n'
DOLLARS, EUROS = {"seats": 1, "currency": "USD"}, {"seats": 1}


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(
    ("plan", "change", "edit", "objection"),
    [
        (DOLLARS, EUROS, (FIELD, ""), "lacks the stored field `Plan.currency`"),
        (EUROS, DOLLARS, (FIELD, ""), "lacks the stored field `Plan.currency`"),
        (EUROS, EUROS, (FIELD, ""), ""),
        (DOLLARS, DOLLARS, (FIELD, '    __removed_fields__ = ("currency",)\n'), ""),
        (EUROS, EUROS, ("days=30", "days=7"), "computes another date"),
    ],
    ids=["input", "unread signal", "defaults", "removed", "date"],
)
def test_a_release_meets_an_objection(request, tmp_path, capsys, plan, change, edit, objection):
    """`--breaking` overrides it, and a node starts all the same."""
    old, new = (
        tmp_path / f"plans_{each}_{request.node.callspec.indices['plan']}.py" for each in "ab"
    )
    old.write_text(APP)
    new.write_text(APP.replace(*edit))
    options = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1}
    with BlockingNode(load_app(str(old)), **options) as node:
        node.start_run("renewal", [plan], id="r")
        node.signal("r", "change", change)
        until(lambda: node.show("r").events == 3)
        url = "--node", node.node.url
        for command in (
            ["replay-check", str(new), str(tmp_path / "saved"), "--fetch"],
            ["deploy", str(new)],
        ):
            status = main([*command, *url])
            printed = "".join(capsys.readouterr())
            assert (status, objection in printed) == (bool(objection), True), printed
        if objection:
            checked = cli(f"replay-check {new} {tmp_path / 'saved'} --fetch --node {url[1]}", 1)
            follow(
                checked, "cli/deploy/release_check.py: deploy --breaking", f"{new} --node {url[1]}"
            )
        assert main(["deploy", str(new), "--breaking", *url]) == 0
    with BlockingNode(load_app(str(new)), **options) as node:
        assert not node.show("r").ended

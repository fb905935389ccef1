"""The patterns in Python pay once, and a cancelled claim takes its payout back."""

from decimal import Decimal

import pytest

from raftoral import Money, Registry
from raftoral.registry.apps import load_file
from raftoral.testing import InTurn, Takes, World
from tests.docs.ledger import Ledger, program_of
from tests.docs.payments import EXAMPLES, PRICE, play, printed_rwf

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("file", "arguments", "payment"),
    [("13_retry", [PRICE], "payments.charge"), ("16_saga", [["a"], PRICE], "ledger.move")],
)
def test_a_pattern_pays_once(tmp_path, file, arguments, payment):
    """Its second attempt has the key of the first."""
    ledger, name = Ledger(tmp_path), file.partition("_")[2]
    registry = Registry.of(getattr(load_file(EXAMPLES / f"patterns/{file}.py"), name))
    mocks = {payment: ledger.activity("paid", "p-1"), "ledger.balance": Money(Decimal(900), "EUR")}
    assert play(ledger, World(registry, mocks=mocks, real=True), f"patterns.{name}", arguments) == [
        "paid"
    ]
    assert ledger.repeats == 1


def test_a_claim_that_is_cancelled_during_its_payout_recalls_it(tmp_path):
    """The response is lost. Without a compensation, the funds would be both paid and released."""
    ledger, page = Ledger(tmp_path), "docs/ship/bad-version.md"
    names = ledger.load(program_of(page))

    def move(what, cents):
        names["move"](what, cents)

    def lose_response(what, cents):
        move(what, cents)
        raise ConnectionResetError

    calls = InTurn(move, Takes("8s", lose_response), move, move, move)
    claim = printed_rwf("docs/ship/bad-rwf-version.md", "claim", tmp_path)
    world = World(definitions=[claim], mocks={"funds.move": calls})
    world.at("6s", lambda: world.cancel("run"))
    ledger.fault = lambda: None
    world.start("claim", [5000])
    world.signal("run", "approved", {})
    world.run()
    assert world.status("run") == "cancelled"
    assert ledger.entries == ["hold 5000", "pay 4000", "recall 4000", "release 5000"]

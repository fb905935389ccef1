"""The helpers of `test_payments.py` that other tests use too."""

from raftoral.testing import rwf
from tests.docs.check import ROOT, blocks_of

EXAMPLES = ROOT / "workflows"

PRICE = "900.00EUR"


def play(ledger, world, name, arguments, signal=None, status="completed"):
    """Send the start and the signal twice, and crash after each booking. Return the ledger's entries."""
    ledger.fault = world.die
    for _ in range(2):
        world.start(name, arguments)
        if signal:
            world.signal("run", *signal)
    world.run()
    assert world.status("run") == status
    return ledger.entries


def printed_rwf(page, marker, folder, name=""):
    """Compile the first `.rwf` block of a page that contains ``marker``."""
    texts = (each.text for each in blocks_of(ROOT / page) if each.language == "rwf")
    (file := folder / "recipe.rwf").write_text(next(each for each in texts if marker in each))
    return rwf(file, name)

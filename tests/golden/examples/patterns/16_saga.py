"""What is done is taken back in reverse, when a later step fails or when the run decides so."""

from raftoral import RESULT, Compute, Flow, Log, Money, Saga, scope, undo_now, workflow


def moved(legs: list[str], amount: Money) -> Flow[bool]:
    here = "cash"
    for leg in legs:
        with scope(leg):
            entry = yield from (
                Compute("entry", "ledger.move", here, leg, amount)
                .retry(5, first="1s", longest="1m", only=("Timeout", "Unavailable"))
                .compensate("ledger.reverse", RESULT)
            )
        yield from Log(f"{entry} went to {leg}")
        here = leg
    left = yield from Compute("left", "ledger.balance", "cash")
    if left.amount < 0:
        yield from undo_now()
        return False
    return True


@workflow("patterns.saga", version=1)
def saga(legs: list[str], amount: Money) -> Flow[bool]:
    return (yield from Saga(moved(legs, amount)))

"""Two things side by side; go on when both are done (WCP 2, 3)."""

from raftoral import Compute, Flow, Parallel, workflow


@workflow("patterns.parallel", version=1)
def parallel(id: str) -> Flow[str]:
    address, balance = yield from Parallel(
        "got",
        Compute("address", "people.address", id),
        Compute("balance", "people.balance", id),
    )
    return f"{address} owes {balance}"

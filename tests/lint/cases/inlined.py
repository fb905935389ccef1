"""A workflow that is called like a helper gets the version of its caller."""

from raftoral import CallWorkflow, Compute, ForEach, Parallel, run_version, workflow


def _check():
    if run_version() >= 2:
        yield from Compute("check", "fraud.check")


@workflow("payment", version=2, since=2)
def payment():
    yield from _check()


@workflow("payment", version=1)
def first_payment():
    yield from payment()


@workflow("receipt", version=1)
def receipt():
    yield from CallWorkflow("payment", payment)


@workflow("order", version=1)
def order():
    yield from receipt()
    yield from ForEach("all", [], payment)  ### RPY38: `payment` runs inside this run
    yield from payment()  ### RPY38: `payment` runs inside this run
    yield from Parallel("both", payment(), _check())  ### RPY38: `payment` runs inside this run

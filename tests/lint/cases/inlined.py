"""A workflow that is called like a helper gets the version of its caller."""

from raftoral import CallWorkflow, Compute, ForEach, Parallel, run_version, durable


def _check():
    if run_version() >= 2:
        yield from Compute("check", "fraud.check")


@durable(version=2, since=2)
def payment():
    yield from _check()


@durable("payment")
def first_payment():
    yield from payment()


@durable
def receipt():
    yield from CallWorkflow("payment", payment)


@durable
def order():
    yield from receipt()
    yield from ForEach("all", [], payment)  ### RPY38: `payment` runs inside this run
    yield from payment()  ### RPY38: `payment` runs inside this run
    yield from Parallel("both", payment(), _check())  ### RPY38: `payment` runs inside this run

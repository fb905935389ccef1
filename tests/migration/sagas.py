"""Sagas whose compensations fail, alone and in branches. `record_histories` has run them: do not edit."""

from raftoral import RESULT, Compute, Log, Parallel, Race, Saga, Sleep, WorkflowFailed, durable


def add(one: int, other: int) -> int:
    """Succeed."""
    return one + other


def decline(_amount: int) -> int:
    """Fail for certain."""
    raise WorkflowFailed("Declined", "no")


def time_out() -> int:
    """Fail with an unknown outcome."""
    raise TimeoutError("slow")


def booking(ending, n):
    """Do steps of which one cannot be compensated; end by a timeout (0), an exception (1) or well."""
    yield from Compute("a", add, 1, 1).compensate(add, RESULT, 1)
    yield from Compute("b", add, 1, 2).undone_by(
        lambda got: Compute(None, decline, got).retry(1 + 2 * n)
    )
    yield from Sleep("1s")
    if ending == 0:
        yield from Compute("c", time_out).compensate(add, 1, 1)
    if ending == 1:
        raise KeyError("x")
    return (yield from Compute("d", add, 1, 2).compensate(decline, 1))


def logged(flow):
    """Put the error of a flow into the history."""
    try:
        yield from flow
    except Exception as error:
        yield from Log(f"{type(error).__name__} {error}")


@durable
def alone(n: int):
    """One saga."""
    yield from logged(Saga(booking(n % 3, n)))


@durable
def beside(n: int):
    """Three at once."""
    yield from logged(Parallel("p", *(Saga(booking(ending, n)) for ending in range(3))))


@durable
def racing(n: int):
    """Losers are compensated."""
    yield from logged(Race("p", booking(2, n), booking(2, n), booking(n % 3, n), Sleep("1s")))


@durable
def nested(n: int):
    """A saga around branches, whose error ends the run."""

    def outer():
        yield from Compute("o", add, 1, 2).compensate(decline, 1)
        yield from Parallel("p", Saga(booking(n % 2, n)), booking(2, n))

    yield from Saga(outer())


FLOWS = {each.name: each for each in (alone, beside, racing, nested)}

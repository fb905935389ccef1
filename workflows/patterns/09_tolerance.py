"""A share of failures is tolerated; more of them stop the rest (WCP 34, 35, 36)."""

from raftoral import Compute, Flow, ForEach, durable


def send(person: str) -> Compute[str]:
    return Compute("id", "mail.send", person).raises("Bounced")


@durable("patterns.tolerance", version=2)
def tolerance(people: list[str]) -> Flow[int]:
    sent = yield from ForEach("sent", people, send, by=str, limit=10).tolerate(percent=40)
    return len(sent.values())


@durable("patterns.missing", version=2)
def missing(people: list[str]) -> Flow[list[str]]:
    """All are waited for, and whoever could not be reached is named."""
    sent = yield from ForEach("sent", people, send, by=str, limit=10).tolerate()
    return [f"{people[one.index]}: {one.error}" for one in sent.of("failed")]

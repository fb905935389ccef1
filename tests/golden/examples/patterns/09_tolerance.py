"""A share of failures is tolerated; more of them stop the rest (WCP 34, 35, 36)."""

from raftoral import Compute, Flow, ForEach, workflow


def send(person: str) -> Compute[str]:
    return Compute("id", "mail.send", person)


def send_twice(person: str) -> Compute[str]:
    return send(person).retry(2, first="1s", longest="1s")


@workflow("patterns.tolerance", version=1)
def tolerance(people: list[str]) -> Flow[int]:
    sent = yield from ForEach("sent", people, send_twice, by=str, limit=10).tolerate(percent=40)
    if sent.reason == "too many failures":
        sent.raise_first()
    return len(sent.values())


@workflow("patterns.missing", version=1)
def missing(people: list[str]) -> Flow[list[str]]:
    """All are waited for, and whoever could not be reached is named."""
    sent = yield from ForEach("sent", people, send, by=str, limit=10).tolerate()
    return [f"{people[one.index]}: {one.error}" for one in sent.of("failed")]

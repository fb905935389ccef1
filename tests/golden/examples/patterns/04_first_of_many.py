"""Enough is enough: go on with two answers of three, and cancel the rest (WCP 9, 29, 30, 32)."""

from raftoral import Compute, Flow, ForEach, Money, workflow


@workflow("patterns.first_of_many", version=1)
def first_of_many(item: str, houses: list[str]) -> Flow[Money]:
    def ask(house: str) -> Compute[Money]:
        return Compute("price", "quotes.ask", house, item)

    quotes = yield from ForEach("quotes", houses, ask, by=str).enough(2)
    if quotes.reason != "enough successful":
        quotes.raise_first()
    return min(quotes.values(), key=lambda price: price.amount)

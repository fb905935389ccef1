"""Enough is enough: continue with two quotes of three, and cancel the rest (WCP 9, 29, 30, 32)."""

from raftoral import Compute, Flow, ForEach, Money, durable


@durable("patterns.first_of_many", version=2)
def first_of_many(item: str, houses: list[str]) -> Flow[Money]:
    def ask(house: str) -> Compute[Money]:
        return Compute("price", "quotes.ask", house, item).best_effort()

    quotes = yield from ForEach("quotes", houses, ask, by=str).enough(2)
    return min(quotes.values(), key=lambda price: price.amount)

"""Records what an application may have pickled, as in a cache. Run this module at a release."""

import json
import pickle
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import raftoral
from raftoral import BlockingNode, Flow, Log, Money, Registry, durable
from tests.golden import public

FOLDER = Path(__file__).parent


@dataclass
class Invoice:
    """Its fields are stored with type tags, which a view's result keeps."""

    lines: tuple[Money, ...]
    rate: float
    tax: Decimal
    at: datetime
    within: timedelta


@durable
def invoice() -> Flow[Invoice]:
    """Return a value with several tagged types."""
    yield from Log("written")
    at = datetime(2027, 1, 2, 3, 4, 5, 678_901, UTC)
    return Invoice((Money(Decimal("1.50"), "EUR"),), 0.5, Decimal(7), at, timedelta(microseconds=5))


def views():
    """Return what a node responds with, by method."""
    with BlockingNode(
        Registry(workflows=[invoice]), data=":memory:", listen="127.0.0.1:0", groups=1
    ) as node:
        node.start(invoice, id="r-1").result()
        return {
            "show": node.show("r-1"),
            "list": node.list(),
            "history": node.history("r-1"),
            "status": node.status(),
            "workers": node.workers(),
        }


def record():
    """Write a pickle of each public class, and one of real views. A record is never written again."""
    found = {path: public.found(path) for path in public.paths() if ".django" not in path}
    classes = {path: each for path, each in found.items() if isinstance(each, type)}
    pickled = {
        "classes": {path: pickle.dumps(each, 0).decode() for path, each in classes.items()},
        "views": {name: pickle.dumps(each).hex() for name, each in views().items()},
    }
    with (FOLDER / f"{raftoral.__version__}.json").open("x", encoding="utf-8") as file:
        print(json.dumps(pickled, indent=1, sort_keys=True), file=file)


if __name__ == "__main__":
    record()

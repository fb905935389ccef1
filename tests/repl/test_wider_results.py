"""`record-test` keeps a `.rwf` run that has received more fields than it declares."""

from pathlib import Path

import pytest

from raftoral import BlockingNode
from raftoral.registry.apps import load_app
from tests.waiting import until

pytestmark = pytest.mark.long

APP = """
from dataclasses import dataclass
from raftoral import Flow, Registry, activity, durable

TOKENS = []

@dataclass
class Quote:
    cents: int
    carrier: str

@dataclass
class NoRoute(Exception):
    cents: int
    carrier: str

@durable
def quotes() -> Flow[list[Quote]]:
    yield from ()
    return [Quote(7, "post")]

@durable(raises=[NoRoute])
def route() -> Flow[int]:
    yield from ()
    raise NoRoute(7, "post")

@activity("ask")
def ask(token: str) -> None:
    TOKENS.append(token)

registry = Registry.of(__name__)
"""
DECLARATIONS = """
record Quote { cents: int }
error NoRoute { cents: int }
activity ask(token: string) timeout 5s
workflow quotes version 1 () -> list<Quote>
workflow route version 1 () -> int raises NoRoute
"""
BODIES = {
    "child": "call all = quotes() return all[0].cents",
    "error": "try { call n = route() return n } catch NoRoute as e { return e.cents }",
    "callback": "callback reply: Quote timeout 1h compute ask(reply.token) await reply as quote return quote.cents",
}


@pytest.mark.parametrize("source", BODIES)
def test_the_test_has_only_the_declared_fields(source, raftoral, monkeypatch):
    """It passes."""
    Path("freight.py").write_text(APP)
    text = f"{DECLARATIONS}workflow w version 1 () -> int {{ {BODIES[source]} }}\n"
    (file := Path("w.rwf")).write_text(text)
    registry = load_app("freight.py")
    with BlockingNode(registry, data="data", listen="127.0.0.1:0", groups=1) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        node.deploy(text)
        node.start("w", id="a")
        if source == "callback":
            tokens = registry.activities["ask"].function.__globals__["TOKENS"]
            until(lambda: tokens)
            node.complete_callback(tokens[0], {"cents": 7, "carrier": "post"})
        assert node.wait("a", 30).result == 7
        printed = raftoral("repl a --app freight.py", 'record-test "it quotes" w.rwf\n')
    assert "(cents: 7" in file.read_text(), printed
    raftoral("test w.rwf")

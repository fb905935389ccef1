"""The application of these examples: one workflow with one activity."""

from raftoral import Compute, Flow, Registry

registry = Registry()


@registry.activity("greet")
async def greet(name: str) -> str:
    """Return a greeting."""
    return f"hello {name}"


@registry.workflow("hello", version=2, since=1, edition=2)
def hello(name: str) -> Flow[str]:
    """Greet somebody."""
    text = yield from Compute("text", greet, name)
    return text

"""The application of these examples: one workflow with one activity."""

from raftoral import Compute, Flow, Registry, activity, durable


@activity
async def greet(name: str) -> str:
    """Return a greeting."""
    return f"hello {name}"


@durable(version=2)
def hello(name: str) -> Flow[str]:
    """Greet somebody."""
    text = yield from Compute("text", greet, name)
    return text


registry = Registry.of(__name__)

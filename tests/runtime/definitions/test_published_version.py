"""`/openapi.json` describes the version that most new runs take."""

from raftoral import Flow, Now, Registry, durable
from tests import virtual
from tests.runtime.virtual_node import virtual_node


@durable("parcel")
def by_text(number: str) -> Flow[None]:
    """Take a string."""
    yield from Now()


@durable("parcel", version=2, since=2)
def by_number(number: int) -> Flow[None]:
    """Take an integer."""
    yield from Now()


def test_the_published_version_follows_canaries_and_rollbacks():
    """The version with the largest share wins."""

    async def main():
        async with virtual_node(Registry(workflows=[by_text, by_number])) as node:
            for version, state, percent, expected in [
                (2, "active", 100, 2),
                (2, "active", 10, 1),
                (2, "active", 90, 2),
                (2, "retiring", 100, 1),
            ]:
                await node.set_version("parcel", version, state, percent=percent)
                chosen = await node.engine.services.definitions.most_used()
                assert [each.version for each in chosen if each.name == "parcel"] == [expected]

    virtual.run(main())

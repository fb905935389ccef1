"""A worker that sends itself a signal at its first commit: `python -m ... DATABASE NODE TOKEN SIGNAL before|after`."""

import asyncio
import os
import signal
import sys

import sqlalchemy as sa

from raftoral import Registry, Worker, activity
from raftoral.sqlalchemy import Transactions


def registry_of(sql):
    """Return an application whose one activity changes the only account."""

    @activity("post")
    @sql.transactional
    def post(connection, cents):
        connection.execute(sa.text("update account set cents = cents + :cents"), {"cents": cents})

    return Registry(activities=[post])


async def main(database, node, token, name, moment):
    """Work, and exit once that commit has been tried."""
    engine = sa.create_engine(database)

    def commit(connection):
        try:
            if moment == "after":
                connection.commit()
            signal.raise_signal(signal.Signals[name])
            connection.commit()
        finally:
            os._exit(0)

    engine.dialect.do_commit = commit
    async with Worker(
        registry_of(Transactions(engine)), node, token=token, name="doomed", slots=1
    ) as worker:
        await worker.failed()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

"""A node of any release that finishes the runs in its folder, starts more, and dies once their steps have committed.

Its arguments are the folder, the name of the new runs (empty for none), and two URLs. SQLAlchemy assumes MariaDB's type
``UUID`` only for the second database.
"""

import os
import sys
import threading
from contextlib import contextmanager

import sqlalchemy as sa

from raftoral import BlockingNode, Interceptor, Registry, activity
from raftoral.sqlalchemy import Transactions

RUNS = 24
SOURCE = """
activity {0}(item: string) -> int timeout 60s idempotent
workflow to_{0} version 1 (item: string) -> int {{
  compute n = {0}(item)
  return n
}}
"""


def writer(url, assumes_uuids):
    """Return an activity with the name of its database."""
    engine = sa.create_engine(url)
    engine.connect().close()
    engine.dialect.supports_native_uuid = assumes_uuids

    def write(connection, item):
        return connection.execute(
            sa.text("insert into items values (:item)"), {"item": item}
        ).rowcount

    return activity(engine.url.database)(Transactions(engine).transactional(write))


def main(folder, batch, *urls):
    """Run the node."""
    everyone = threading.Barrier(2 * RUNS + 1)

    class Freeze(Interceptor):
        @contextmanager
        def activity(self, attempt):
            yield
            if attempt.run.startswith(f"{batch}-"):
                everyone.wait()
                threading.Event().wait()

    writers = [*map(writer, urls, (False, True))]
    registry = Registry(activities=writers, interceptors=[Freeze()])
    with BlockingNode(registry, data=folder, listen="127.0.0.1:0", groups=1) as node:
        for run in node.list(limit=1000):
            assert node.wait(run.id).status == "completed", node.show(run.id)
        for each in writers if batch else ():
            node.deploy(SOURCE.format(each.name))
            for number in range(RUNS):
                node.start(
                    f"to_{each.name}", f"{batch}-{number}", id=f"{batch}-{each.name}-{number}"
                )
        if batch:
            everyone.wait(60)
            os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])

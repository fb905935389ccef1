"""A Django project whose database loses rows; `test_django.py` runs it in its own process."""

import os
import re
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection

import raftoral.django as app
from raftoral import BlockingNode, Compute, Flow, ReceiveSignal, Registry, activity, durable
from raftoral.django import project
from raftoral.transactions import loss_report, purging
from tests.waiting import until

FOLDER = Path(os.environ["BANK"])
settings.configure(
    INSTALLED_APPS=["raftoral.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / "db"}},
)
django.setup()


@activity("post", process=True)
@app.transactional
def post() -> None:
    """Commit nothing but the step's row."""


@durable
def transfer(once: bool) -> Flow[None]:
    """Make two steps, with a signal between them."""
    yield from Compute("debit", post)
    yield from ReceiveSignal("approved", bool)
    credit = Compute("credit", post)
    yield from (credit.at_most_once() if once else credit)


def main():
    """Print the status of a whole run and of two damaged ones, and the runs that `doctor` names."""
    from raftoral.django.database import Database

    call_command("migrate", verbosity=0)
    loss_report.POLL_S = 0.05
    registry = Registry(workflows=[transfer], databases=project.registry().databases)
    with BlockingNode(registry, data=FOLDER / "data", listen="127.0.0.1:0", groups=1) as node:
        for id in ("whole", "once", "twice"):
            node.start_run(transfer, [id == "once"], id=id)
            until(lambda id=id: len(node.history(id).events) > 1)
            with connection.cursor() as cursor:
                cursor.execute("delete from raftoral_results where run_id in ('once', 'twice')")
            node.signal(id, "approved", True)
            print(until(lambda id=id: (status := node.show(id).status) != "running" and status))
            purging.purge(Database("default"), lambda _, id: node.show(id), "0s")

        def named():
            texts = [each.text for each in node.status().warnings if each.code == "missing_rows"]
            return sorted(re.findall(r"(\w+) \(step", " ".join(texts)))

        print(until(lambda: "twice" in named() and named()))

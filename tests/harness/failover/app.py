"""The bank of the check. Its environment names the database's port, the way to reach it, and the file of mails."""

import asyncio
import os
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import sqlalchemy as sa

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    RunRef,
    Sleep,
    StartWorkflow,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import abandoned, background_calls, standbys

STACK, _, VARIANT = os.environ["BANK_STACK"].partition("+")
PORT = int(os.environ["BANK_PORT"])
OPTIONS = {"outbox": True}
INSERT = sa.text("insert into ledger values (:name, :what)")
# So short that the next attempt ends the session of a commit that waits.
step = activity("book", timeout="2s")

if os.environ.get("BANK_TRUSTS_VISIBLE_ROWS"):  # The planted bug.
    standbys.HAS_STANDBY = "false"

POOL = int(os.environ.get("BANK_POOL", "15"))
LIBPQ = {"connect_timeout": 3}
if os.environ.get("BANK_IS_IMPATIENT"):
    abandoned.GRACE_S = background_calls.RESPONSE_S = 3.0


def _is_paused(name: str) -> bool:
    """Return whether a step must stay between two statements. It then leaves a file with its name."""
    folder = Path(os.environ["BANK_MAILS"]).parent
    if not (name.startswith("paused") and (folder / "pause").exists()):
        return False
    (folder / name).touch()
    return True


if STACK == "django":
    if VARIANT == "psycopg2":
        sys.modules["psycopg"] = None

    import django
    from django.conf import settings
    from django.db import connection

    from raftoral.django import project, transactional

    default = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test"}
    default |= {"HOST": "127.0.0.1", "PORT": PORT, "RAFTORAL_TRANSACTIONS": POOL, "OPTIONS": LIBPQ}
    if VARIANT == "pool":
        default["OPTIONS"] = {**LIBPQ, "pool": {"min_size": POOL + 2, "timeout": 5}}
    elif VARIANT in ("persistent", "psycopg2"):
        default["CONN_MAX_AGE"] = None
    tasks = {"default": {"BACKEND": "raftoral.django.tasks.Backend"}}
    settings.configure(
        INSTALLED_APPS=["raftoral.django"],
        DATABASES={"default": default},
        RAFTORAL=OPTIONS,
        SECRET_KEY="of a test",
        **({"TASKS": tasks} if VARIANT == "tasks" else {}),
    )
    django.setup()
    databases = project.registry().databases

    @step
    @transactional
    def book(name: str, what: str) -> None:
        """Write an entry."""
        with connection.cursor() as cursor:
            cursor.execute("insert into ledger values (%s, %s)", [name, what])
            while _is_paused(name):
                time.sleep(0.05)

elif STACK in ("asyncpg", "psycopg_async"):
    from sqlalchemy.ext.asyncio import create_async_engine

    engine = create_async_engine(
        f"postgresql+{STACK}://test@127.0.0.1:{PORT}/postgres",
        connect_args={"timeout": 3} if STACK == "asyncpg" else LIBPQ,
        pool_size=POOL,
        max_overflow=0,
    )
    databases = [Transactions(engine, **OPTIONS)]

    @step
    @databases[0].transactional
    async def book(connection, name: str, what: str) -> None:
        """Write an entry."""
        await connection.execute(INSERT, {"name": name, "what": what})
        while _is_paused(name):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

else:
    driver = "psycopg" if STACK in ("worker", "pgbouncer") else STACK
    arguments = {"psycopg": {**LIBPQ, "prepare_threshold": None}, "psycopg2": LIBPQ}
    engine = sa.create_engine(
        f"postgresql+{driver}://test@127.0.0.1:{PORT}/postgres",
        connect_args=arguments.get(driver, {}),
        pool_size=POOL,
        max_overflow=0,
        pool_timeout=5,
        pool_pre_ping=VARIANT == "ping",
    )
    databases = [Transactions(engine, **OPTIONS)]

    @step
    @databases[0].transactional
    def book(connection, name: str, what: str) -> None:
        """Write an entry."""
        connection.execute(INSERT, {"name": name, "what": what})
        while _is_paused(name):
            time.sleep(0.05)


@activity("mail", idempotent=True)
def mail(name: str) -> None:
    """Tell the customer that the debit is booked."""
    with Path(os.environ["BANK_MAILS"]).open("a") as file:
        print(name, file=file)


def _book(name: str, what: str) -> Compute:
    if STACK == "worker":
        return Compute(what, "book", name, what).timeout("2s")
    return Compute(what, book, name, what)


@durable("paid")
def paid(name: str) -> Flow[None]:
    """Build on a debit: at once outside the database, and later in it."""
    yield from Compute("mail", mail, name)
    yield from Sleep(f"{1 + int(name.rpartition('-')[2]) * 1700 % 6000}ms")
    yield from _book(name, "credit")


@durable("debit")
def debit(name: str, fails: bool = False) -> Flow[None]:
    """Book the debit for another run."""
    yield from _book(name, "debit")
    if fails:
        raise WorkflowFailed("SoldOut", "the debit must be refunded")


@durable("by_result")
def by_result(name: str) -> Flow[None]:
    """Learn of the debit from another run's result."""
    child = yield from StartWorkflow("debit", debit, name)
    yield from RunRef(child).result()
    yield from CallWorkflow("paid", paid, name)


@durable("by_failure")
def by_failure(name: str) -> Flow[None]:
    """Learn of the debit from a child's failure."""
    try:
        yield from CallWorkflow("debit", debit, name, True)
    except WorkflowFailed:
        yield from CallWorkflow("paid", paid, name)


@durable("payee")
def payee() -> Flow[None]:
    """Learn of the debit from a signal."""
    yield from CallWorkflow("paid", paid, (yield from ReceiveSignal("paid", str)))


@durable("by_signal")
def by_signal(name: str) -> Flow[None]:
    """Tell another run of the debit."""
    yield from _book(name, "debit")
    yield from RunRef(f"payee-{name}").signal("paid", name, start=payee)


@durable("transfer")
def transfer(name: str) -> Flow[None]:
    """Book both entries, and send the mail between them."""
    yield from _book(name, "debit")
    yield from Compute("mail", mail, name)
    yield from _book(name, "credit")


workflows = [transfer, paid, debit, by_result, by_failure, payee, by_signal]
for_worker = Registry(activities=[book], databases=databases)
registry = Registry(workflows=workflows, activities=[mail, book], databases=databases)
if STACK == "worker":
    registry = Registry(workflows=workflows, activities=[mail])
if VARIANT == "tasks":
    from django.db import Error, transaction

    from raftoral.django import start_in_transaction
    from raftoral.django.task_runs import api

    @api.base.task
    def receipt(name: str) -> None:
        """Send a receipt. Only the task's row keeps it from being sent twice."""
        with Path(os.environ["BANK_MAILS"]).with_name("receipts").open("a") as file:
            print(name, file=file)

    def serve_requests() -> None:
        """Be a web process: book a debit for each name on the standard input, and print those that have committed."""
        for name in map(str.strip, sys.stdin):
            with suppress(Error), closing(connection):
                with transaction.atomic(), connection.cursor() as cursor:
                    cursor.execute("insert into ledger values (%s, 'debit')", [name])
                    start_in_transaction("paid", [name], id=name)
                    receipt.enqueue(name)
                print(name, flush=True)

    tasks = project.registry()
    registry = Registry(
        workflows=[*workflows, *tasks.workflows.values()],
        activities=[mail, book, *tasks.activities.values()],
        queues=tasks.queues.values(),
        databases=databases,
    )

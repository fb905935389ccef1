"""Lets both tables hold any text in MySQL and MariaDB, where they had the database's default character set.

That is often latin1, which cannot store every run id. Release 0.5 still works with the migrated tables.
"""

from functools import partial
from typing import Any

from django.db import migrations

from raftoral.django.database import Database
from raftoral.transactions import text
from raftoral.transactions.database import MYSQL


def _widen(which: str, _apps: Any, editor: Any) -> None:
    """Change the character set of the table ``which``, "results" or "outbox", if it exists in MySQL or MariaDB."""
    # Raftoral's wrapper of the connection that runs this migration, which must stay open.
    database = Database(editor.connection.alias, keeps_connection=True)
    if database.vendor == MYSQL and database.columns(which):
        text.widen(database, which)


class Migration(migrations.Migration):
    """The schema of release 0.6."""

    atomic = False
    dependencies = (("raftoral", "0002_bars_and_outbox"),)
    operations = tuple(
        migrations.RunPython(
            partial(_widen, which), migrations.RunPython.noop, hints={"model_name": model}
        )
        for which, model in (("results", "result"), ("outbox", "message"))
    )

"""`manage.py raftoral_purge`: deletes the stored results that no run can need any more.

A transactional activity stores its result in the project's database, so that a retry does not repeat its SQL.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from raftoral.django.transactions import purge
from raftoral.errors import RaftoralError

if TYPE_CHECKING:
    from argparse import ArgumentParser


class Command(BaseCommand):
    """Calls `raftoral.django.purge`."""

    help = "Delete old results of transactional activities, except those of runs that may repeat a step."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options for the age and the database."""
        parser.add_argument(
            "--older-than", default="7d", help="The minimum age, such as 12h or 30d (default: 7d)."
        )
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=tuple(connections))

    def handle(self, *args: str, **options: Any) -> None:
        """Delete the rows and print their number."""
        try:
            count = purge(older_than=options["older_than"], using=options["database"])
        except RaftoralError as error:
            raise CommandError(str(error)) from error
        self.stdout.write(f"{count} results deleted")

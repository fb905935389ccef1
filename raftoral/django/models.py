"""The table for the results of transactional activities.

Such an activity commits its result together with its own SQL, so that a retry reads the result instead of repeating the
work.
"""

from __future__ import annotations

from typing import Any, ClassVar

from django.db import models


class Result(models.Model):
    """The result of one step, committed together with its SQL; see `raftoral.transactions.Row`."""

    key: Any = models.UUIDField(primary_key=True)
    run_id: Any = models.TextField()
    generation: Any = models.BigIntegerField()
    step: Any = models.TextField()
    created_at: Any = models.BigIntegerField()
    result: Any = models.BinaryField(null=True)

    objects: ClassVar[models.Manager[Result]]

    class Meta:
        """The same table as with SQLAlchemy."""

        db_table = "raftoral_results"
        default_permissions = ()

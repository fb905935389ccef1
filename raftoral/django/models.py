"""The tables for the results of transactional activities, and for the outbox.

Such an activity commits its result together with its own SQL, so that a retry reads the result instead of repeating the
work.
"""

from __future__ import annotations

from typing import Any, ClassVar

from django.db import models


class Result(models.Model):
    """The result of one step, committed together with its SQL; see `raftoral.transactions.rows`."""

    key: Any = models.UUIDField(primary_key=True)
    run_id: Any = models.TextField()
    generation: Any = models.BigIntegerField()
    step: Any = models.TextField()
    created_at: Any = models.BigIntegerField()
    result: Any = models.BinaryField(null=True)
    function_name: Any = models.TextField(null=True)
    arguments: Any = models.CharField(max_length=32, null=True)
    failure: Any = models.BinaryField(null=True)
    failed_in: Any = models.BigIntegerField(null=True)

    objects: ClassVar[models.Manager[Result]]

    class Meta:
        """The same table as with SQLAlchemy."""

        db_table = "raftoral_results"
        default_permissions = ()


class Message(models.Model):
    """A start or a signal, committed together with the caller's SQL; see `raftoral.transactions.outbox`."""

    id: Any = models.BigAutoField(primary_key=True)
    kind: Any = models.CharField(max_length=16)
    run_id: Any = models.TextField()
    target: Any = models.CharField(max_length=32)
    name: Any = models.TextField()
    version: Any = models.BigIntegerField(null=True)
    payload: Any = models.BinaryField()
    request: Any = models.CharField(max_length=32)
    state: Any = models.CharField(max_length=16)
    error: Any = models.TextField(null=True)
    created_at: Any = models.BigIntegerField()
    updated_at: Any = models.BigIntegerField(null=True)
    cluster_id: Any = models.CharField(max_length=64, null=True)
    delivered_at: Any = models.BigIntegerField(null=True)
    lineage: Any = models.TextField(null=True)

    objects: ClassVar[models.Manager[Message]]

    class Meta:
        """The same table as with SQLAlchemy."""

        db_table = "raftoral_outbox"
        default_permissions = ()
        indexes = (
            models.Index(fields=["state", "id"], name="raftoral_outbox_state"),
            models.Index(fields=["target"], name="raftoral_outbox_target"),
        )

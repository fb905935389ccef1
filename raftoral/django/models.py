"""The tables for the results of transactional activities, and for the outbox.

Such an activity commits its result together with its own SQL, so that a retry reads the result instead of repeating the
work. The *outbox* has the starts and signals that the application commits with its own data, for nodes to deliver.

A *generation* is the number of one of a run's histories. A run begins a new history when it is retried, or when it
continues as new.
"""

from __future__ import annotations

from typing import Any, ClassVar

from django.db import models


class Result(models.Model):
    """The result of one step, committed together with its SQL; see `raftoral.transactions.rows`."""

    # A digest of the run and the step, which all attempts of the step share.
    key: Any = models.UUIDField(primary_key=True)
    run_id: Any = models.TextField()
    # The run's generation as the key includes it. `ContinueAsNew` changes this number, but a retry keeps it, so that
    # the retried step finds its row.
    generation: Any = models.BigIntegerField()
    step: Any = models.TextField()
    created_at: Any = models.BigIntegerField()
    result: Any = models.BinaryField(null=True)
    function_name: Any = models.TextField(null=True)
    # This identifies the call's arguments, so that another call does not get this result.
    arguments: Any = models.CharField(max_length=32, null=True)
    # A step that has failed gets a row too, which keeps a late attempt from committing.
    failure: Any = models.BinaryField(null=True)
    # The run's generation at the failure, counting retries too. After a further retry, the step may be attempted again.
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
    # A digest of `run_id`, which is too long for an index.
    target: Any = models.CharField(max_length=32)
    name: Any = models.TextField()
    version: Any = models.BigIntegerField(null=True)
    payload: Any = models.BinaryField()
    # The id by which the cluster deduplicates the row.
    request: Any = models.CharField(max_length=32)
    state: Any = models.CharField(max_length=16)
    error: Any = models.TextField(null=True)
    created_at: Any = models.BigIntegerField()
    updated_at: Any = models.BigIntegerField(null=True)
    # Which cluster has received the row, when, and for which run with that id. A restored cluster needs these.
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

"""Lets a step's row record its call and its failure, and creates the outbox, the table of starts and signals.

The new columns may be NULL, so release 0.4 still works with the migrated table.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The schema of release 0.5."""

    dependencies = (("raftoral", "0001_initial"),)
    operations = (
        migrations.AddField("Result", "function_name", models.TextField(null=True)),
        migrations.AddField("Result", "arguments", models.CharField(max_length=32, null=True)),
        migrations.AddField("Result", "failure", models.BinaryField(null=True)),
        migrations.AddField("Result", "failed_in", models.BigIntegerField(null=True)),
        migrations.CreateModel(
            name="Message",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=16)),
                ("run_id", models.TextField()),
                ("target", models.CharField(max_length=32)),
                ("name", models.TextField()),
                ("version", models.BigIntegerField(null=True)),
                ("payload", models.BinaryField()),
                ("request", models.CharField(max_length=32)),
                ("state", models.CharField(max_length=16)),
                ("error", models.TextField(null=True)),
                ("created_at", models.BigIntegerField()),
                ("updated_at", models.BigIntegerField(null=True)),
                ("cluster_id", models.CharField(max_length=64, null=True)),
                ("delivered_at", models.BigIntegerField(null=True)),
                ("lineage", models.TextField(null=True)),
            ],
            options={
                "db_table": "raftoral_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["state", "id"], name="raftoral_outbox_state"),
                    models.Index(fields=["target"], name="raftoral_outbox_target"),
                ],
            },
        ),
    )

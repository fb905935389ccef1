"""Creates the table for the results of transactional activities."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The initial schema."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Result",
            fields=[
                ("key", models.UUIDField(primary_key=True, serialize=False)),
                ("run_id", models.TextField()),
                ("generation", models.BigIntegerField()),
                ("step", models.TextField()),
                ("created_at", models.BigIntegerField()),
                ("result", models.BinaryField(null=True)),
            ],
            options={"db_table": "raftoral_results", "default_permissions": ()},
        ),
    )

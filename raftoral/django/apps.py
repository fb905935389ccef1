"""The app. Loading it starts nothing."""

from django.apps import AppConfig


class RaftoralConfig(AppConfig):
    """Brings the table for transactional activities, and the management commands."""

    name = "raftoral.django"
    label = "raftoral"
    verbose_name = "Raftoral"

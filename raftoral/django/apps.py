"""The Django app configuration. Loading the app does not start a node."""

from django.apps import AppConfig


class RaftoralConfig(AppConfig):
    """Provides the tables for transactional activities and the outbox, and the management commands."""

    name = "raftoral.django"
    label = "raftoral"
    verbose_name = "Raftoral"

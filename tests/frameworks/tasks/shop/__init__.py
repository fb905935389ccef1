"""The app of the project in `tests.frameworks.tasks.settings`."""

"""Persistent storage: the logs, hard states and state machines of all of a node's groups, in one database."""

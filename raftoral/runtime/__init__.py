"""The embedded orchestrator: a node that starts runs and executes their activities."""

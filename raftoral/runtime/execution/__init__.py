"""Replays the live runs of a node's groups and runs their activities."""

"""Removes secret values from a history, such that it still replays."""

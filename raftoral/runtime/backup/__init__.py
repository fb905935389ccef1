"""Backup, restore and recovery."""

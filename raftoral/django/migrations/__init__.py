"""Migrations for the results table."""

"""Migrations for the table of results and the outbox."""

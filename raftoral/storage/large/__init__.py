"""Keeps large values in files beside the database, so that each is written once. `disk` explains the design."""

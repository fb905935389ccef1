"""The migrations of the table for results."""

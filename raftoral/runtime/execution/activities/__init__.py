"""Runs the attempts of activities, in tasks, threads and processes."""

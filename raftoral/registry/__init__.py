"""Versioned workflow definitions: the cluster's catalog, and the application's registry of code.

A run may outlive many releases, so two things are kept apart. The *catalog* is replicated, and says which versions of
each workflow are deployed (`catalog`, `catalog_changes`, `definition`). The *registry* belongs to one process, and has
the functions that it has imported (`app`). `loader` joins them: it finds the code for a run's version, and validates
inputs and messages.
"""

"""Versioned workflow definitions: the cluster's catalog, and the application's registry of code."""

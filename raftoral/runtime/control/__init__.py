"""Controlling runs: start, signal, query, cancel and fork, and messages between groups."""

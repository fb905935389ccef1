"""Workflow diagrams: `flow` builds the model, and `mermaid` and `svg` render it."""

"""Builds the site of the documents, and runs their code blocks."""

"""Writes a test from a history, for the debugger's command `record-test`. `generate` explains the method."""

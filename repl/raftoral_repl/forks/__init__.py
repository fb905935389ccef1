"""Continues a changed history in memory, by the rules that a node uses."""

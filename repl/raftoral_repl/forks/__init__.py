"""Continues a changed history in memory, by the rules that a node uses. `builder` shows a case, and names the parts."""

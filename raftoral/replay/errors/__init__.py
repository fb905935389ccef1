"""How errors are classified, stored in a history, and raised again in a replay."""

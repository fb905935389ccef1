"""The web console, and the data behind it."""

"""Topics: the events and subscribers of each key, and their delivery. docs/design/topics.md has the reasons."""

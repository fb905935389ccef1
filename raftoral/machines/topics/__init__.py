"""Topics, which deliver events to runs by a business key. Start with `hubs`; docs/design/topics.md has the design."""

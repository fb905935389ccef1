"""Steps by which one run signals, updates, cancels or awaits another. Start with `asks`."""

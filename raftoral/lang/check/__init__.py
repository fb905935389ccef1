"""The checker: resolves names, infers types, checks where effects are allowed, and generates the IR."""

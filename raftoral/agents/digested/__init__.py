"""Turns without ``by``, which a digest of their inputs identifies. Their behaviour is frozen: add no heuristic."""

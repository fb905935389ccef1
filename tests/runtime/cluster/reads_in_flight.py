"""The helpers of `test_reads_in_flight.py` that other tests use too."""


def leave(engine, group):
    """Close a node's replica for good."""
    engine.open_group = lambda _group: None
    engine.close_group(group)

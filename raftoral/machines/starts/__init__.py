"""Handlers that start a run, or a new generation of one.

`starting` creates a run, and `id_conflicts` decides about an id that is in use. `retries` retries an ended run, and
`child_retries` does so at the request of its parent.
"""

"""Copies, encodes and compares the values of a step's call.

- `packing`: the bytes that a history stores for calls, checkpoints and results, and how a replay compares them.
- `call_fields`: the comparison by single fields, after a class has lost one.
- `arguments`: copies, so that workflow code and activities cannot change each other's objects.
- `oversized_calls`: the error for arguments that are too large.
"""

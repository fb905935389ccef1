"""Removes secret values from a history, such that it still replays.

`redacting` explains the method. `masking` makes the dummy values, with `choices` for enums and `substrings` for a
secret inside a longer text.
"""

"""Formats events, values and failures for people.

- `describe`: an event as one line.
- `notation`, `text`: a stored value in its workflow's language; any Python value.
- `rewording`, `advice`: clearer words for stored error messages; how to correct a misuse of an effect.
"""

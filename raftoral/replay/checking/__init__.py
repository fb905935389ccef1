"""Decides whether a history fits other code, and explains where it does not.

- `compatibility`: the decision, for every way to move a run to other code. Start there.
- `code_changes`: the dangers that remain although the history replays.
- `steps`, `divergence`: a history and the code as lists of steps; the report of their first difference.
- `diagnosis`: the cause of that difference, in words.
- `what_if`: all the differences in a finished run.
- `corrections`: replacing a call that was refused.
- `idle_loops`: moving a waiting loop by letting it continue as new.
"""

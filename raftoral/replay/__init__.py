"""Effects, histories, and the interpreter that replays a workflow against its history.

Code yields *effects*, a history holds *events*, and a replay matches the two. An effect without an event becomes a
*wait*, which is work for the owner.

- `effects/`, `history`, `waits`, `rules`: those three kinds of data; the semantics that a run started with.
- `interpreter`, `scheduler`, `pending_events`, `joins`: feeding events; advancing generators; matching; groups of
  branches.
- `calls/`, `recorded_calls`: copying, encoding and comparing a step's values.
- `errors/`, `stored_failures`, `bugs`, `origins`: classifying and storing errors; bugs in workflow code; which step
  caused a run's failure.
- `checking/`: whether a history fits other code, and where it diverges.
- `activity/`: what an attempt uses: its context, parts and stream.
- `slips/`: warnings about handles that are used as values, and effects that are never yielded.
- `display/`: events and values as text.
- `bytecode/`: whether a suspended generator is cleaning up.
"""

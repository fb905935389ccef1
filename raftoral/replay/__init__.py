"""Effects, histories, and the interpreter that replays a workflow against its history.

A workflow is a generator that yields *effects*, such as "call this activity". Its history holds *events*, such as that
call's result. After a crash, a replay runs the code again, and matches the two. An effect without an event becomes a
*wait*: a pending step, which the node that executes the run must carry out.

- `effects/`, `history`, `waits`, `rules`: those three kinds of data; the semantics that a run started with.
- `interpreter`, `scheduler`, `pending_events`, `packed_start`: feeding events; advancing generators; matching; reading
  a large input.
- `joins`, `group_limits`, `progress`: groups of branches: when they finish, their recorded limits, their counts.
- `compensations`, `callbacks`, `lockstep`: the state of a replay's compensations; of its callbacks; of the debugger.
- `calls/`, `recorded_calls`, `removed_timeouts`: copying, encoding and comparing a step's values; replays on edited
  code.
- `messages`, `handlers`, `accepted_updates`: the messages that a branch reacts to; what update handlers change; updates
  that await a response.
- `asks`, `child_ids`, `topic_ids`, `transactional`: steps on other runs; the ids of children, and of topics; steps that
  commit in a database.
- `doubt`: what may happen while it is unknown whether an attempt has done its work.
- `errors/`, `stored_failures`, `attempt_outcomes`: classifying and storing errors; whether an attempt did its work.
- `declared_errors`, `missed_handlers`: the class by which workflow code catches a failure; runs that lack it.
- `bugs`, `origins`: bugs in workflow code; which step caused a run's failure.
- `checking/`: whether a history fits other code, and where it diverges.
- `activity/`: what an attempt uses: its context, parts and stream.
- `current`, `muting`: which of the application's code is running; muting its log lines in a replay.
- `slips/`: misuses of the API: handles that are used as values, direct calls of activities, unyielded effects.
- `display/`, `waiting`: events, values and waits as text.
- `bytecode/`: whether a suspended generator is cleaning up, and for which message it will wait last.
- `rivalry`, `inlets`: the messages that could end a race first.
- `sealed_texts`: the encrypted form of a reason.
- `keys`: the rules for the keys of steps.
- `legacy`, `earlier_code`: the events of release 0.1.0; what workflow code did before release 2.0.
"""

"""The logic of a run's owner as a pure state machine, shared by nodes, tests and the simulator.

Start with `core`, which defines the terms, and `decisions`. The other modules, by what they are about:

- The layers of `RunOwner`: `state`, `settlements`, `attempts`, `handovers` and `advancing`. `protocol` has its inputs
  and actions, and `in_flight` the events that it has proposed.
- Failed steps: `failure_table`, `holds`, `hold_causes`, `held_runs`, `endings`, `inconclusive` and `fences`.
- Attempts without an outcome: `losses` and `interruptions`.
- Messages: `mailboxes`, `overdue_dates`, `updates`, `snapshot`, `layouts` and `asks`.
- Retried and restored runs: `retracing`, `repeated_calls`, `restored_timers` and `resent_signals`.
- Runs that cannot continue, or need no memory: `obstacles`, `stalls`, `capacity` and `idleness`.
- Edited code: `call_records`.
"""

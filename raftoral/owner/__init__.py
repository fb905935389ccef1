"""The logic of a run's *owner*, the node that executes it, as a pure state machine.

Nodes, the test world and the simulator share it. Start with `core`, and then `decisions`. The other modules, by what
they are about:

- The layers of `RunOwner`: `state`, `settlements`, `attempts`, `handovers` and `advancing`. `protocol` has its inputs
  and actions, and `in_flight` the events that it has proposed.
- Ended attempts and failed steps: `attempt_events`, `failure_table`, `holds`, `hold_causes`, `held_runs`, `endings`,
  `inconclusive` and `fences`.
- Attempts without an outcome: `losses`, `interruptions`, `stops` and `terminations`.
- Races between messages and timers: `mailboxes`, `barrier`, `outbox_timers` and `overdue_dates`.
- Updates, and steps on other runs: `updates`, `snapshot`, `layouts` and `asks`.
- Retried and restored runs: `retracing`, `repeated_calls`, `restored_timers` and `tokens`.
- Runs that cannot continue, or need no memory: `obstacles`, `stalls`, `capacity` and `idleness`.
- Edited code: `call_records`. Workflows of one step: `task_ends`.
"""

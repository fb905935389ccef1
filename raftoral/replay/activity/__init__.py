"""What an activity uses during an attempt: its context, its remembered results and its run's stream.

- `context`: the idempotency key, heartbeats and cancellation.
- `remembered`: the intermediate results (*parts*) that `remember` saves for later attempts.
- `streams`: `emit`, which sends items to the readers of a run.
- `questions`, `agent_parts`, `agent_warnings`, `dropped_calls`: what the engine must know about AI agents that run
  inside an activity. The agents themselves are in `raftoral.agents`.
"""

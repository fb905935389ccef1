"""Replicated state machines: `apply` turns a committed command into state and events.

Each Raft group has one state machine. Group 0's holds the cluster's nodes and versions, and each *execution group*
holds a share of the runs. A *settlement* is the command by which a run's owner appends events to its history. An *ask*
is a step by which one run signals, updates, cancels or awaits another.

The modules of each item import only those of later items.

- `execution`, `rebootstrap`, `reused_ids`: the machine of an execution group; a new cluster from the states of
  another.
- `settling`, `migrating`, `ask_delivery`, `topic_delivery`, `legacy/`: an owner's settlements; migrations; asks and
  events at their target; states and entries of release 0.1.0.
- `starts/`: start, continue as new, retry, fork, messages with start; the table of what each keeps.
- `schedules/`: schedules and their runs.
- `runs/`: an existing run: history, messages, callbacks, owner, retention, deletion.
- `children/`, `asks/`, `queues/`: parents and children; steps on other runs; limits and permits.
- `topics/`: the events and subscribers of each key.
- `retry/`: what a retry keeps and what it repeats.
- `send_queue`, `deduplication`: messages between groups; request ids.
- `declarations`: whether the code or an operator sets a queue or a schedule.
- `context`, `reasons`: what a handler receives; the texts that say why a run is paused or has stopped.
- `records/`, `cluster/`: stored runs and their indexes; the machine of group 0, and the planner.
- `entry_format`: the format in which an entry was proposed.
- `commands`, `events`, `results`: the input and the output of `apply`.
- `base`, `command_codec`, `keyspace`, `group_time`, `placement`: the interface, encodings, keys, time and hashing.
"""

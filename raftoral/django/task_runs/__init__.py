"""How a node runs the tasks of Django's Tasks API; see docs/design/transactions.md.

`raftoral.django.task_backend` writes a `calls.Call` into the *outbox*, a table that nodes poll. The node starts a run
of `workflow.run_task` from that row, whose activities (`execution`) call the task and record its `outcomes.Outcome`.
"""

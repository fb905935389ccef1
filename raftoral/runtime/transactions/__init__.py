"""What a node knows and decides about the application's databases. `raftoral.transactions` has the SQL.

The cluster and a database are two stores, so either can go back to an earlier state than the other. The *outbox* is a
table in which the application commits starts and signals. A transactional step commits a *row* with its result.

- The outbox: `receipts` of delivered rows, `lost_rows` and their `redelivery` after a restore, and the
  `outbox_questions` of timers, which `remote_outboxes` answers if only other processes have the outbox.
- Restored runs, which must not contradict what the original cluster committed: `restored_paths` and `restored_sagas`.
- Lost commits: `row_guard` blocks the runs that would build on one, with `row_watches`, `committed_steps`, `child_rows`
  and `loss_reasons`. `damaged_runs` reports them.
- `raftoral doctor`: `database_notes` and their `findings`.

One job is elsewhere. Before a step's failure is recorded, a special call of its activity checks that the step has not
committed, and keeps it from committing later. `raftoral.runtime.execution.driver.fences` makes those calls.
"""

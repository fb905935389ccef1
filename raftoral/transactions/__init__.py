"""Steps and messages that commit with an application's SQL; shared by `raftoral.django` and `raftoral.sqlalchemy`.

A *transactional step* commits its SQL together with one *row* that holds its result; start with `steps`. The *outbox*
is a second table, in which the application commits starts and signals for a *relay* to deliver; start with `outbox`.

| job | modules |
| --- | --- |
| access to a database | `database`, `background_calls`, `text`, `keepalives` |
| a step commits once | `steps`, `calls`, `rows`, `locks`, `outside_writes`, `abandoned` |
| a node's background tasks | `service` |
| the outbox | `outbox`, `relay`, `sending`, `row_updates`, `hints`, `refused_rows` |
| timers and the outbox | `answers`, `watermarks`, `commit_dates` |
| Django's tasks | `task_rows`, `task_relay` |
| the database fails over | `standbys`, `primaries`, `standby_notes` |
| the database has lost commits | `missing_rows`, `loss_report` |
| the cluster was restored | `lost_runs`, `listing`, `purged_rows`, `audit` |
| another cluster has the outbox | `claims`, `other_clusters` |
| deleting old rows | `purging` |

docs/design/transactions.md has the rules that span packages.
"""

"""Steps and messages that commit with an application's SQL; shared by `raftoral.django` and `raftoral.sqlalchemy`.

| module | job |
| --- | --- |
| `database` | what a framework provides |
| `locks`, `rows` | the SQL for a step's row, in each dialect |
| `text` | columns whose character set cannot hold all text |
| `calls` | decorating functions, and telling calls apart |
| `steps` | an attempt or a probe of a step |
| `keepalives` | noticing a dead server |
| `outside_writes` | refusing a step's writes through other connections |
| `worker` | background calls of a database, with a deadline |
| `abandoned` | ending this process's transactions of abandoned attempts |
| `outbox`, `relay` | starts and signals as rows, and their delivery |
| `watermarks` | reporting how far an outbox is delivered |
| `purging` | deleting the rows that are no longer needed |

docs/design/transactions.md has the reasons.
"""

"""Remote attempts: a step runs on a *taker*, which is a worker or a node; see docs/design/workers.md."""

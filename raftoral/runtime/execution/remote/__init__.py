"""Lets a step run in another process than its run: on a *taker*, which is a worker, or a node that acts as one.

Start with `protocol`, which shows a session. docs/design/workers.md compares this design with its alternatives.

- At the node that executes the run, its *owner*: `dispatcher`, `sessions`, `backlogs` and `validation`.
- At the taker: `taker`, `link` and `taken`; a worker also has `enrolment`.
- On every node: `service` routes the requests, and `offering` records who has which activity.
- `contract_checks` compares a workflow's declarations with a worker's functions.
"""

"""Runs workflow code against the stored histories of runs, so that faulty code cannot harm the node.

- Start with `replayer`, which brings a live run's generator up to date.
- `guard` limits the time of all application code, with `watchdog`, `accounts` and `jobs`.
- `trials` makes dry-run replays, as on other code before `version_changes` moves a run there.
- `vault` and `decryption` serve encrypted runs.
"""

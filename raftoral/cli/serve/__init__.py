"""The commands that keep running as a node or a worker: `start`, `dev` and `worker`."""

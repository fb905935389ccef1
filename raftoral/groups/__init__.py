"""Multi-Raft: run many Raft groups in one process, with their proposals, snapshots and clocks."""

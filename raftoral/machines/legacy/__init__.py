"""Convert the state and log entries of release 0.1.0 to the current format. Imported only when needed.

The members of a group are migrated at different indexes, and at that point it is unknown which of the later
entries are committed. So those entries stay in the log, wrapped in `Legacy`, and Raft decides as usual. The
members still end up with identical bytes, because of this invariant:

    entries.apply(state.convert_execution(s), e) == state.convert_execution(the result of 0.1.0 applying e to s)

Therefore `state.convert_execution` depends only on the old state, not on an index, clock or setting. Neither function
may ever change its output, since different releases may migrate the members of one group.
"""

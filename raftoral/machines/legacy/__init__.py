"""State and log entries of commit a8fbda7, in the current format. Imported only when there are any.

Members of a group are migrated at different indexes, and nobody knows then which of the entries behind
those are committed. So the entries stay in the log, wrapped in `Legacy`, and Raft decides as always.
The members still end with the same bytes, because of this invariant:

    entries.apply(state.converted(s), e) == state.converted(what a8fbda7 makes of s and e)

Therefore `state.converted` depends on nothing but the old state: no index, clock or setting. Neither
half may ever change its output, since the members of one group can be migrated by different releases.
"""

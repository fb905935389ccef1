"""Sans-I/O implementation of the Raft protocol: messages and ticks go in, `Ready` batches come out."""

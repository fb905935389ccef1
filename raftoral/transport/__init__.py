"""Communication between nodes: frames, connections and RPC. Independent of Raft's logic and of groups."""

"""Parent and child runs: their requests, their ends and their lineage."""

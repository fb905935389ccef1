"""What the digests of fields add to the CPU time of a step: one node takes turns with and without them."""

ROUNDS, RUNS = 12, 30

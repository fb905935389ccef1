"""The logic of a run's owner as a pure state machine, shared by nodes, tests and the simulator."""

"""The state machine of group 0, and the plans that are derived from its state."""

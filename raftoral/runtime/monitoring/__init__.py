"""Status, health, metrics and the comparison of replicas."""

"""What an activity uses during an attempt: its context, its remembered parts and its run's stream."""

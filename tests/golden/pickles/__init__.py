"""What applications may have pickled with each release."""

"""The helpers of `test_losses.py` that other tests use too."""


def always(*_message):
    """Lose every message."""
    return True

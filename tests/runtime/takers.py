"""For tests that reach into the process of an activity, which `tests.through_worker` makes a taker."""


def taker_of(attempts):
    """Return the taker that runs the steps of an owner's `Attempts`, or None if the owner does."""
    return getattr(attempts.offers, "taker", None)


def executing(attempt):
    """Return the `Attempt` that has the task, the thread or the process of an owner's attempt."""
    if (taker := taker_of(attempt._attempts)) is None:
        return attempt
    return next(job.attempt for job in taker.jobs() if job.number == attempt.job.number)

"""A policy of your own: a declared error is retried with growing, randomized delays, and another is final.

An outage needs no policy. Without one, an `idempotent` activity is retried for a day.
After a lost response, a policy too retries only such an activity.
"""

from datetime import timedelta

from raftoral import Compute, Flow, Money, RetryPolicy, durable

PATIENT = RetryPolicy(
    attempts=20,
    first=timedelta(seconds=1),
    longest=timedelta(minutes=10),
    factor_percent=300,
    jitter_percent=20,
    never=("CardDeclined",),
)


@durable("patterns.retry", version=2)
def retry(amount: Money) -> Flow[str]:
    charge = Compute("payment", "payments.charge", amount).raises("CardDeclined", "AccountLocked")
    payment: str = yield from charge.with_policy(PATIENT)
    return payment

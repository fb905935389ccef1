"""Again, with growing pauses and a little chance in them; some failures are final at once."""

from datetime import timedelta

from raftoral import Compute, Flow, Money, RetryPolicy, workflow

PATIENT = RetryPolicy(
    attempts=6,
    first=timedelta(seconds=1),
    longest=timedelta(minutes=1),
    factor_percent=300,
    jitter_percent=20,
    only=("Timeout", "Unavailable"),
)


@workflow("patterns.retry", version=1)
def retry(amount: Money) -> Flow[str]:
    payment: str = yield from Compute("payment", "payments.charge", amount).with_policy(PATIENT)
    return payment

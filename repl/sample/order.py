"""The workflows of order.rwf in Python."""

from dataclasses import dataclass

from raftoral import CallWorkflow, Compute, Flow, ReceiveSignal, WorkflowFailed, activity, durable


@dataclass
class Approval:
    """Who approved an order."""

    by: str


@activity("card.charge")
def charge(id: str, amount: int) -> str:
    """Return the id of a payment. A real one must send `current_attempt().idempotency_key`."""
    return f"{id} paid {amount}"


@activity("post.label")
def label(id: str) -> str:
    """Return the number of a parcel."""
    return f"label of {id}"


def with_fee(total: int) -> int:
    """Return what the customer pays."""
    return round(total * 1.3)


@durable
def ship(id: str) -> Flow[str]:
    """Send a parcel."""
    return (yield from Compute("label", label, id))


@durable
def order(id: str, total: int) -> Flow[str]:
    """Charge and ship an order once it is approved."""
    if (yield from ReceiveSignal("approved", Approval).timeout("2d")) is None:
        raise WorkflowFailed("Failed", "not approved")
    paid = yield from Compute("paid", charge, id, with_fee(total))
    parcel = yield from CallWorkflow("parcel", ship, id)
    return f"{paid}, {parcel}"

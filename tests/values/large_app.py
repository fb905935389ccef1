"""An application that passes values of several KB by every way. Release 0.5 runs it too."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    activity,
    durable,
)


@dataclass
class Parcel:
    """One item of a `Shipment`."""

    label: str
    weight: float
    fragile: bool = False


@dataclass
class Shipment:
    """Objects, and JSON-like data with unsorted keys."""

    parcels: list[Parcel]
    value: Decimal
    at: datetime
    manifest: dict


SHIPMENT = Shipment(
    [Parcel(f"confidential {n}", n / 2, n % 3 == 0) for n in range(40)],
    Decimal("19.90"),
    datetime(2026, 5, 1, 8, 0, 0, 123, UTC),
    {"stops": [{"town": f"confidential ż{n}", "km": n / 4} for n in range(40)], "by": None},
)


def _note(ledger: str, step: str) -> None:
    with Path(ledger).open("a") as file:
        file.write(f"{step} ")


@activity("weigh")
async def weigh(ledger: str, shipment: Shipment) -> Shipment:
    """Return the objects."""
    _note(ledger, "weigh")
    return shipment


@activity("route")
def route(ledger: str, manifest: dict) -> dict:
    """Return the data."""
    _note(ledger, "route")
    return manifest


@activity("clear", process=True, raises="Closed", idempotent=True)
def clear(ledger: str, shipment: Shipment) -> Shipment:
    """Return the objects from a worker process, unless customs are closed."""
    if Path(f"{ledger}.closed").exists():
        raise WorkflowFailed("Closed")
    _note(ledger, "clear")
    return shipment


@durable
def leg(ledger: str, shipment: Shipment) -> Flow[Shipment]:
    """Pass a shipment through a step."""
    return (yield from Compute("weigh", weigh, ledger, shipment))


@durable
def ship(ledger: str, shipment: Shipment) -> Flow[list[Shipment]]:
    """Return the input and a signal, each after it has passed through steps."""
    first = yield from CallWorkflow("leg", leg, ledger, shipment)
    first.manifest = yield from Compute("route", route, ledger, first.manifest)
    kept = yield from Checkpoint("kept", first, Shipment)
    second = yield from ReceiveSignal("more", Shipment)
    second.manifest = yield from Compute("reroute", route, ledger, second.manifest)
    return [kept.value, (yield from Compute("clear", clear, ledger, shipment=second))]


registry = Registry(workflows=[ship, leg], activities=[weigh, route, clear])

"""The inputs and expected results of the demo's runs.

Every order is different, so a result delivered to the wrong run is detected. Only the first is large enough
to need an approval.
"""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftoral.values import Value

RUN_ID_PREFIX: Final = "order-"
LARGE_ORDER: Final = f"{RUN_ID_PREFIX}000"


def make_order(number: int) -> tuple[str, str, dict[str, Value]]:
    """Return the workflow name, run id and input for order ``number``."""
    run_id = f"{RUN_ID_PREFIX}{number:03}"
    items: list[Value] = [
        {"sku": "tea", "qty": _quantity(number), "price": "4.50EUR"},
        {"sku": f"cup-{number}", "qty": 1, "price": f"{number % 90 + 1}.{number % 100:02}EUR"},
    ]
    return "order", run_id, {"order": {"id": run_id, "card": "4000-1234", "items": items}}


def _quantity(number: int) -> int:
    return 200 if number == 0 else number % 7 + 1


def check_result(run_id: str, result: object) -> str | None:
    """Return a description of the problem with a run's result, or None if it is correct."""
    if not isinstance(result, dict):
        return f"its result is {result!r:.60}, not a receipt"
    number = int(run_id.removeprefix(RUN_ID_PREFIX))
    # The total of the two items in `make_order`.
    amount = _quantity(number) * Decimal("4.50") + Decimal(f"{number % 90 + 1}.{number % 100:02}")
    expected = {"order": run_id, "amount": f"{amount}EUR"}
    for name, value in expected.items():
        if str(result.get(name)) != value:
            return f"{name} is {result.get(name)!r:.60}, not {value!r}"
    for name in ("payment", "tracking"):
        if not result.get(name):
            return f"there is no {name} in its receipt"
    return None

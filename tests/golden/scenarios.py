"""How each stored history was made. A name here is the name of a file; the files stay as they are."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from raftoral.ids import Millis, RunId
from raftoral.interface.views import HistoryView
from raftoral.machines import commands
from raftoral.replay import history
from raftoral.replay.history import CallbackOpened, Event, RunStarted, encode
from raftoral.testing import InTurn, World, rwf
from raftoral.values import Money
from tests.golden import flows
from tests.runtime.virtual_node import compiled

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.definition import Definition

FOLDER: Final = Path(__file__).parent
ITEM: Final = {"name": "tea", "price": Money(Decimal("4.50"), "EUR"), "colour": "red"}
ID: Final = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"
JOURNEY: Final = {
    "legs": [
        {
            "type": "leg",
            "leavesAt": "07:30:00",
            "seats": {"1": None, "2": {"id": ID, "dateOfBirth": "2000-02-29", "seen": ["b", "a"]}},
        }
    ],
    "colours": ["red", "blue"],
    "files": ["a/b.txt", 1],
}
AT: Final = datetime(2026, 2, 28, 23, 59, 59, 999000, tzinfo=UTC)


def recorded(
    name: str,
    given: list[Any],
    *,
    plan: Callable[[World], None] = lambda _world: None,
    generation: int = -1,
    of: str = "run",
    definition: Definition | None = None,
    mocks: dict[str, Any] | None = None,
) -> HistoryView:
    """Return the history of one generation of the run ``of`` (the last one unless another is asked for)."""
    world = World(
        flows.registry,
        definitions=[] if definition is None else [definition],
        mocks=mocks,
        seed=7,
        real=True,
    )
    generations: list[list[tuple[Millis, bytes]]] = []

    def settled(run: str, event: Event) -> None:
        if run != of:
            return
        if isinstance(event, RunStarted):
            generations.append([])
        generations[-1].append((world.clock, encode(event, floats=True)))
        if isinstance(event, CallbackOpened) and event.path == "review":
            world.beat(event.token)
            world.at("2h", partial(world.complete, event.token, "fine"))

    world.settled = settled
    world.start(name, given)
    plan(world)
    world.run()
    if generation == -1:  # A retry writes events that no settlement had.
        times, events = world.times(of), world.history(of)
    else:
        times, events = map(list, zip(*generations[generation], strict=True))
    kept = world.definition_of(of)
    world.close()
    digest = sha256(b"".join(events)).hexdigest()
    code = (kept.kind, kept.source, kept.ir)
    return HistoryView(
        of, kept.name, kept.version, kept.meaning_hash, 1, events, times, digest, *code
    )


def _waiting(world: World) -> None:
    world.update("run", "wanted", 0)
    world.update("run", "wanted", 5)
    world.at("1s", partial(world.signal, "run", "say", ITEM))


def _cancelled(world: World) -> None:
    world.at("90m", partial(world.cancel, "run", "enough"))
    _waiting(world)


def _paused(world: World) -> None:
    run = RunId("run")
    world.at("2s", lambda: world.propose(commands.Pause(run, "lunch")))
    world.at("1h", lambda: world.propose(commands.Resume(run)))
    world.at("2h", lambda: world.propose(commands.Terminate(run, "for good")))
    _waiting(world)


def _published(world: World) -> None:
    world.publish(flows.MOVES, "a/1", 1)
    world.at("20h", partial(world.publish, flows.MOVES, "a/1", 2))


_subscribed = partial(recorded, "golden.subscribing", [], plan=_published)
_hub = partial(_subscribed, of="topic.golden:a%2F1")


def _retried(world: World) -> None:
    run = RunId("run")
    world.at("2s", lambda: world.propose(commands.Terminate(run, "an outage")))
    world.at("1h", lambda: world.propose(commands.RetryRun(run, 0, thorough=True)))
    _waiting(world)


def _undone(world: World) -> None:
    run = RunId("run")
    world.at("1h", lambda: world.propose(commands.SkipStep(run, "undo/room", "by hand")))
    world.at("2h", lambda: world.propose(commands.RetryRun(run, 0)))


def _signal(after: str, name: str, payload: dict[str, Any]) -> Callable[[World], None]:
    return lambda world: world.at(after, partial(world.signal, "run", name, payload))


def _file(
    name: str,
    given: list[Any],
    mocks: dict[str, Any],
    plan: Callable[[World], None] = lambda _world: None,
) -> HistoryView:
    """Return the history of a run of the example of that name."""
    definition = rwf(FOLDER.parents[1] / "workflows" / f"{name}.rwf")
    return recorded(definition.name, given, definition=definition, mocks=mocks, plan=plan)


def _long() -> HistoryView:
    """Return the history of a run that meets its bound, which is a low one here."""
    with patch.object(history, "HISTORY_EVENTS_MAX", 6):
        return recorded("golden.long", ["x"])


TEA: Final = {"sku": "tea", "qty": 120, "price": "4.50EUR"}
TRIP: Final = {
    "traveller": "ann",
    "origin": "BER",
    "goal": "LIS",
    "nights": 3,
    "budget": "500.00EUR",
}
DESK: Final = {
    "id": "e2",
    "employee": "al",
    "manager": "mo",
    "amount": "300.00EUR",
    "reason": "desk",
}


def _booked(price: str) -> Any:
    return lambda *_args: {"id": f"b-{price}", "price": price}


def _updated(world: World) -> None:
    for number in 1, 0, 2:
        world.update("run", "add", number)


HELD: Final = """
activity pay() -> int timeout 5s
workflow held version 1 () {
  signal go()
  compute first = pay()
  await go timeout 1m else { log "{first}" }
  compute second = pay() at_most_once
  log "{second}"
}
"""


def _held():
    """Return the history of a run that gets each verdict."""

    def plan(world):
        world.at("1h", partial(world.resolve, "run", "first", "again"))
        world.at("2h", partial(world.resolve, "run", "first", "done", result=7))
        world.at("3h", partial(world.resolve, "run", "second", "fail"))

    mocks = {"pay": InTurn(ConnectionRefusedError(), KeyError(), ConnectionResetError())}
    return recorded("held", [], definition=compiled(HELD)[0], mocks=mocks, plan=plan)


SCENARIOS: Final[dict[str, Callable[[], HistoryView]]] = {
    "values": partial(recorded, "golden.values", [1, ITEM, AT]),
    "types": partial(recorded, "golden.types", [JOURNEY, [ID]]),
    "failing": partial(recorded, "golden.failing", ["x"]),
    "undoing": partial(recorded, "golden.undoing", ["x"], plan=_undone),
    "waiting": partial(recorded, "golden.waiting", ["x"], plan=_waiting),
    "cancelled": partial(recorded, "golden.waiting", ["x"], plan=_cancelled),
    "terminated": partial(recorded, "golden.waiting", ["x"], plan=_paused),
    "retried": partial(recorded, "golden.waiting", ["x"], plan=_retried),
    "branches": partial(recorded, "golden.branches", [["a", "b", "c"]]),
    "restarted": partial(recorded, "golden.restarting", [0], generation=0),
    "generation": partial(recorded, "golden.restarting", [0]),
    "long": _long,
    "asking": partial(recorded, "golden.asking", []),
    "detaching": partial(recorded, "golden.detaching", []),
    "leaving": partial(recorded, "golden.leaving", ["x"]),
    "remembering": partial(recorded, "golden.remembering", ["x"]),
    "responding": partial(recorded, "golden.responding", [], plan=_updated),
    "subscribing": _subscribed,
    "topic-expiring": partial(_hub, generation=0),
    "topic-waiting": partial(_hub, generation=1),
    "topic-ending": _hub,
    "rwf-held": _held,
    "rwf-order": partial(
        _file,
        "order",
        [{"id": "o-1", "card": "4000", "items": [TEA]}],
        {"stock.reserve": "r-1", "payments.charge": "p-1", "shipping.dispatch": "t-1"},
        _signal("1h", "approved", {"by": "ann", "ok": True}),
    ),
    "rwf-trip": partial(
        _file,
        "trip",
        [TRIP],
        {
            "air.book": _booked("400.00EUR"),
            "hotel.book": _booked("150.00EUR"),
            "car.book": _booked("90.00EUR"),
            **dict.fromkeys(("air.cancel", "hotel.cancel", "car.cancel"), None),
        },
    ),
    "rwf-album": partial(
        _file,
        "album",
        ["d"],
        {
            "docs.pages": [{"number": n, "url": f"u{n}"} for n in range(12)],
            "images.shrink": lambda url, *_size: {"page": 1, "url": url, "size": len(url)},
            "images.publish": "album",
        },
    ),
    "rwf-approval": partial(
        _file,
        "approval",
        [DESK],
        {"chat.ask": None, "ledger.post": "l-1"},
        _signal("78h", "approve", {"by": "finance-lead"}),
    ),
}

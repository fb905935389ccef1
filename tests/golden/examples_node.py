"""A node with all examples of a folder, for `test_examples.py`. It also runs on the previous release.

    python examples_node.py start|finish EXAMPLES python|rwf DATA

`start` leaves one run of each of `RUNS` at a step that does not end, or at a wait.
`finish` prints how each of them ends.
"""

import asyncio
import json
import sys
from decimal import Decimal
from pathlib import Path

from raftoral import Money, Node, Registry, Run, Workflow, activity, current_attempt
from raftoral.registry.apps import load_file

ORDER = {"id": "o", "card": "4000", "items": [{"sku": "tea", "qty": 1, "price": "900.00EUR"}]}
RUNS = {
    "order": ("order", 1, {"order": ORDER}),
    "saga": ("patterns.saga", 1, {"legs": ["a", "b"], "amount": "1.00EUR"}),
    "timeouts": ("patterns.timeouts", 1, {"name": "v"}),
    "cancel": ("patterns.cancel", 1, {"words": "w"}),
    "quotes": ("patterns.first_of_many", 1, {"item": "desk", "houses": ["a", "b", "c"]}),
    "tolerance": ("patterns.tolerance", 1, {"people": ["a", "b"]}),
    "attempt": ("patterns.attempt", 1, {"name": "f"}),
    "retry": ("patterns.retry", 1, {"amount": "1.00EUR"}),
    "question": ("patterns.versions", 1, {"who": "ann"}),
}
PRICE = Money(Decimal("1.00"), "EUR")
FIRST_STEPS = {"stock.reserve": "r", "ledger.move": "e", "video.encode": "f", "files.open": "h"}
LATER_STEPS = {
    **dict.fromkeys(("payments.charge", "shipping.dispatch", "video.publish", "mail.send"), "x"),
    **dict.fromkeys(("search.wide", "search.deep"), "found"),
    **dict.fromkeys(("search.stop", "files.close", "ledger.reverse", "stock.release")),
    **dict.fromkeys(("ledger.balance", "quotes.ask"), PRICE),
    "files.parse": 3,
    "chat.ask": True,
}


def stub(name, result, blocked):
    """Return an activity that returns ``result``. With ``blocked``, a later step only reports its run."""

    async def call(*_arguments):
        if blocked is not None and name in LATER_STEPS:
            blocked.put_nowait(current_attempt().run_id)
            await asyncio.Event().wait()
        return result

    return activity(name)(call)


async def main(phase, folder, language, data):
    """Start or finish the runs."""
    blocked = asyncio.Queue() if phase == "start" else None
    files = [folder / "order.py", *sorted(folder.glob("patterns/*.py"))]
    defined = [each for file in files for each in vars(load_file(file)).values()]
    workflows = [each for each in defined if isinstance(each, Workflow)]
    stubs = [stub(*each, blocked) for each in (FIRST_STEPS | LATER_STEPS).items()]
    registry = Registry(workflows=workflows if language == "python" else [], activities=stubs)
    async with Node(registry, data=data, listen="127.0.0.1:0", groups=1, stop_grace=0) as node:
        for file in sorted(folder.rglob("*.rwf")) if language == "rwf" else ():
            if file.name != "shop.rwf":
                await node.deploy(file)
        if blocked is None:
            await node.signal("order", "approved", {"by": "ann", "ok": True})
            await asyncio.gather(*(Run(node, run).result() for run in RUNS))
            print(json.dumps({run: (await node.show(run)).status for run in RUNS}))
            return
        for run, (name, version, given) in RUNS.items():
            known_as = "order_py" if (name, language) == ("order", "python") else name
            await node.start_run(known_as, given, id=run, version=version)
        waiting = set(RUNS) - {"order"}
        while waiting:
            waiting.discard(await blocked.get())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:]))

"""The helpers of `test_loop_moves.py` that other tests use too."""

LOOP = """
{before}
while not (yield from HistoryIsLong()):
    name = yield from ReceiveSignal("do", str).timeout({span})
    yield from Compute(None, work, name, run_version())
    order.id += 1
{end}
"""


async def looping(shop, fields=("", ""), **parts):
    """Start the run ``r`` on version 1, and release version 2."""
    body = LOOP.format(
        **{"before": "", "span": '"30d"', "end": "yield from ContinueAsNew(order)"} | parts
    )
    await shop.roll_out(shop.release(body, fields[0]))
    await shop.order(**({"note": "gift"} if fields[0] else {}))
    await shop.roll_out(second := shop.release(body, fields[1], version=2))
    return second


async def move(shop, version=2, **options):
    """Move the run ``r``."""
    return await shop.node().migrate("r", version, as_new=True, **options)

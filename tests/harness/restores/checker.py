"""Plays a story up to the loss, and then twice to its end: after a plain restart, and after a restore by the guide.

A third play has a plain restart after an outage, in each hour of which rows are committed. In a fourth, the
cluster keeps its data and the database goes back.
"""

import asyncio
import shutil
from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.harness.restores import laws
from tests.harness.restores.site import Site, command, skipping_clock
from tests.harness.restores.stories import as_input, generate, play
from tests.restoring import as_operator


def check(seed, folder):
    """Check the story of a seed, and return what it has covered."""
    return check_story(generate(seed), folder)


def check_story(story, folder):
    """Raise `AssertionError` if a story breaks a law."""
    with TemporaryDirectory(dir=folder) as own, skipping_clock() as clock:
        counts = asyncio.run(_play(story, Path(own), clock))
    kind = "nothing lost" if story.loses_nothing else "a lost period"
    return counts + Counter([f"stories: {story.copy}, {kind}"])


async def _play(story, folder, clock):
    async with AsyncExitStack() as stack:
        missing_rows = "ignore" if story.dump is None else "park"
        site = Site(folder / "site", clock, story.groups, missing_rows=missing_rows)
        stack.push_async_callback(site.stop)
        await _play_until_loss(story, site, folder / "copy")
        lost = await laws.observe(site)
        await site.stop()
        control = site.clone(folder / "control")
        stack.push_async_callback(control.stop)
        counts = Counter()
        if story.outage:
            down = site.clone(folder / "down")
            stack.push_async_callback(down.stop)
            counts += laws.check_deadlines(story, await _play_outage(story, down, lost.runs))

        if story.dump is not None:
            older = site.clone(folder / "older")
            stack.push_async_callback(older.stop)
            counts += await _play_older_database(story, older, lost)

        clock.hour = story.restore
        await control.start()
        await _send_during_outage(story, control)
        expected = await _play_to_end(story, control)
        counts += laws.check_deadlines(story, expected)

        clock.hour = story.restore
        await _send_during_outage(story, site)
        for _ in range(story.restores):
            await site.stop()
            await _follow_guide(story, site, folder / "copy")
        return counts + laws.check(story, lost, expected, await _play_to_end(story, site))


async def _play_until_loss(story, site, copy):
    await site.start()
    for site.clock.hour in range(story.loss + 1):
        await site.settle()
        await _send_rows(story, site, await site.runs())
        is_due = site.clock.hour == story.backup
        if is_due and not story.is_copied_at_rest:
            await asyncio.sleep(0.03)
            await _copy(story, site, copy)
        await site.settle()
        for order in story.orders:
            if order.cancelled_at == site.clock.hour:
                await site.node.cancel(order.id)
            if order.withdrawn_at == site.clock.hour:
                await site.node.signal(order.id, "go", "withdrawn")
        await site.settle()
        if is_due and story.is_copied_at_rest:
            await _copy(story, site, copy)
        if site.clock.hour == story.dump:
            site.copy_database(site.folder / "app.db", site.folder / "dump.db")


async def _play_older_database(story, site, before):
    site.clock.hour = story.loss
    await site.start()
    site.copy_database(site.folder / "dump.db", site.folder / "app.db")
    lost = {*before.books} - {*(await laws.observe(site)).books}
    named = await site.damaged_runs()
    for site.clock.hour in range(story.loss + 1, story.end + 1):
        await _send_rows(story, site, {})
        await site.settle()
    after = await laws.observe(site)
    await site.stop()
    return laws.check_older_database(lost, named, before, after)


async def _play_outage(story, site, runs):
    for site.clock.hour in range(story.loss + 1, story.loss + story.outage + 1):
        await _send_rows(story, site, runs)
    await site.start()
    outcome = await laws.observe(site)
    await site.stop()
    return outcome


async def _copy(story, site, copy):
    if story.copy == "restore":
        copy.write_bytes(b"".join([part async for part in site.node.backup()]))
    else:
        await site.stop()
        shutil.copytree(site.data, copy)
        await site.start()


async def _send_during_outage(story, site):
    if story.restore > story.loss:
        await _send_rows(story, site, {})
        await asyncio.sleep(0.002)


async def _send_rows(story, site, runs):
    """Commit the starts and signals of this hour. A signal may go to one of ``runs``, or stop it."""
    hour = site.clock.hour
    with site.engine.begin() as connection:
        for order in story.orders:
            if order.hour == hour:
                spans = {"delay": order.delay, "cancel_after": order.limit}
                options = {name: timedelta(hours=span) for name, span in spans.items() if span}
                given = [order.id, site.clock.origin, as_input(order.stages)]
                site.sql.start(connection, play, given, id=order.id, **options)
            if hour in order.signals:
                site.sql.signal(connection, *_address(order, hour, runs), f"signal{hour}")


def _address(order, hour, runs):
    """Return the run and the name for a signal: it goes to the innermost live child, or stops that."""
    live = [id for id, run in runs.items() if id.startswith(f"{order.id}/") and not run.ended]
    if not live:
        return order.id, "go"
    child = runs[max(live, key=len)]
    is_stoppable = "/done" in child.id.removeprefix(child.parent)
    return (child.parent, "stop") if is_stoppable and hour % 3 else (child.id, "go")


async def _follow_guide(story, site, copy):
    shutil.rmtree(site.data)
    if story.copy == "restore":
        await command("restore", copy, "--data", site.data)
    else:
        shutil.copytree(copy, site.data)
        await command("recover", "--data", site.data, "--force-new-cluster")
    await site.start()
    runs = await site.runs()
    for order in story.orders:
        if order.cancelled_at is not None and not runs[order.id].ended:
            verb = "terminate" if order.stages[0].child else "cancel"
            with as_operator(site.node):
                await getattr(site.node, verb)(order.id)
    await site.settle()
    await command("reopen", "--node", site.data)
    if story.restarts:
        await site.stop()
        await site.start()
    await site.settle()
    await site.resume_all()
    await site.check_shipments()


async def _attend(site):
    """Continue the runs that have only now come to an overdue date, or to their shipment."""
    await site.settle()
    if any(run.park_code == "restored_timer" for run in await site.node.list(status="parked")):
        await site.resume_all()
    await site.check_shipments()


async def _play_to_end(story, site):
    await site.settle()
    for site.clock.hour in range(story.restore + 1, story.end + 1):
        await _attend(site)
        await _send_rows(story, site, {})
        await _attend(site)
    if story.dump is not None:
        named = await site.damaged_runs()
        assert not named, f"runs are named although the database has lost nothing: {named}"
    outcome = await laws.observe(site)
    await site.stop()
    return outcome

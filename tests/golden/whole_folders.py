"""The helpers of `test_folders.py` that other tests use too."""

from __future__ import annotations

from base64 import b64decode

from raftoral.codec import unpack
from tests.golden import folders
from tests.golden.releases import read

NOT_STORED = {"node", "owner", "epoch", "owners", "why", "retry_refusal", "checked_by_nodes"}
"""Fields that say which node responds, executes a run or checks code now, and texts that each request writes."""


def differences(recorded, now, where=""):
    """Yield where something that was recorded is missing or has changed; more may be there."""
    if isinstance(recorded, dict) and isinstance(now, dict):
        for key in sorted(recorded.keys() - NOT_STORED):
            yield from differences(recorded[key], now.get(key, "<missing>"), f"{where}.{key}")
    elif isinstance(recorded, list) and isinstance(now, list) and len(recorded) == len(now):
        for number, pair in enumerate(zip(recorded, now, strict=True)):
            yield from differences(*pair, f"{where}[{number}]")
    elif where.endswith(".retry_until") and recorded:
        if now < recorded:  # Downtime postpones the expiry.
            yield f"{where} was {recorded}, is earlier: {now}"
    elif where.endswith(".source") and recorded.startswith("@workflow"):
        # A node shows its current source, which has another decorator.
        yield from differences(recorded.partition("\n")[2], now.partition("\n")[2], f"{where} body")
    elif recorded != now:
        yield f"{where} was {recorded!r:.150}, is {now!r:.150}"


def check_same(release, recorded, now) -> None:
    """Fail with a line for each of the `differences`.

    The migration of the unnumbered format gives events other tags and may append fields. All other events keep
    their bytes.
    """
    if not read(release, "layouts.json"):
        for run_id, history in recorded["histories"].items():
            migrated = now["histories"][run_id]
            del history["sha256"]
            old, new = ([unpack(b64decode(e)) for e in h["events"]] for h in (history, migrated))
            history["events"] = [fields[1:] for fields in old]
            migrated["events"] = [n[1 : len(o)] for o, n in zip(old, new, strict=True)]
    assert not (lost := "\n".join(differences(recorded, now))), lost


async def resume_orders(node) -> None:
    """What had ended has its result, and what waited for a signal continues."""
    over = await node.show("over")
    assert over.result == "receipt of over, today"
    assert len((await node.history("over")).times) == over.events
    await node.signal("waits", "shipped", "tomorrow")
    await node.signal("approval", "approve", {"by": "ada"})
    assert (await node.wait("waits", 30)).result == "receipt of waits, tomorrow"
    assert (await node.wait("approval", 30)).result == "a-1 by ada"
    assert [each.id for each in await node.schedules()] == ["nightly"]


async def open_whole(release, data) -> None:
    """A node shows what the release showed, takes the same code again, and finishes every live run."""
    async with folders.node(data) as node:
        check_same(release, read(release, "shown.json"), await folders.shown(node))
        for text in (folders.APPROVAL, folders.REVIEW):
            assert not any(each.new for each in await node.deploy(text))
        await resume_orders(node)
        await node.signal(folders.CHILD, "shipped", "by air")
        assert (await node.wait("parent", 30)).result == "receipt of Zoë, by air"
        await node.complete_callback(await node.query("review", "token"), "fine")
        assert (await node.wait("review", 30)).result == "9.90EUR fine in the mailbox"
        found = await node.list(attributes={"stage": "asked for nothing"})
        assert [run.id for run in found] == ["failed"]
        assert await node.run(folders.order, "over", id="over") == "receipt of over, today"

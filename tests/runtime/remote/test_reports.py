"""A worker's requests are untrusted: an invalid one gets a typed refusal, and changes nothing."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from raftoral import Forbidden, InvalidInput, LimitExceeded
from raftoral.api.connections import ConnectionLimiter
from raftoral.codec import Sealed, pack, unpack_record
from raftoral.errors import SessionEnded
from raftoral.interface.operations.cluster import AddToken
from raftoral.replay.rules import CURRENT, RELEASE_2_0
from raftoral.runtime.execution.activities.jobs import JobRequest
from raftoral.runtime.execution.remote import protocol
from raftoral.runtime.execution.remote.protocol import (
    NONCE_END,
    Announcement,
    Beat,
    Convert,
    Done,
    Exit,
    Interrupted,
    Item,
    Open,
    Part,
    Refused,
    Wait,
)
from raftoral.values.limits import LARGE_BYTES_MAX
from tests.runtime.remote.reports import ByHand
from tests.runtime.remote.rig import cluster, in_virtual_time


def failed(job, *failure):
    """Return the report of a failure."""
    return Done(job, False, pack([*failure], floats=True))


@in_virtual_time
async def test_a_worker_is_told_only_rules_that_it_knows(tmp_path):
    """An attempt converts its values by them."""
    async with cluster(tmp_path) as site:
        earlier = await ByHand(site).take("r")
        current = await ByHand(site).take("other", protocol.KNOWS_RULES + NONCE_END)
        told = [JobRequest(*each.order.request).rules for each in (earlier, current)]
        assert told == [RELEASE_2_0.number, CURRENT.number]
        _job, request, *_ = unpack_record(earlier.sent[1:])
        assert len(request) == 21, "release 2.0 refuses further fields"


@in_virtual_time
async def test_a_malformed_or_oversized_report_voids_its_whole_exchange(tmp_path):
    """The valid reports before it have no effect either, and the step can still complete."""
    async with cluster(tmp_path) as site:
        hand = await ByHand(site).take("r")
        job, one = hand.job, pack(1)
        malformed = [
            b"", b"\xff", protocol.encode(Exit(job))[:-1], Done("1", True, one), Done(job, True, "text"),
            Done(job, True, b"\xc1"), Done(job, True, b"\xcc\x01"), Done(job, True, b"\x91" * 100 + one),
            Done(job, True, b"\x91" * 100_000), Done(job, True, b"\xcb\x7f\xf8" + bytes(6)),
            Done(job, True, pack({"a": [Sealed(bytes(16), b"x")]})), Done(job, True, one, is_unstarted=True),
            Done(job, False, one), failed(job, "E", "m"), failed(job, "E", "m", {}, "", {}),
            failed(job, "raftoral.Barred", "", {}),
            failed(job, "E", "m", {"raftoral.retry_after": 2**62}), Beat(job, pack(0.5, floats=True)),
            protocol.Waiting(job, "worker"),
            Item(job, "a" * 70_000, one, 0), Item(job, "", one, -1),
            Part(job, "a//b", one, False), Part(job, "p", one, False),
            Convert(job, 0, b"\xc1", ""), Refused(job, "", False), Interrupted(job, "bored"), Exit(job),
        ]  # fmt: skip
        sizes = 16 * 1024, 64 * 1024, LARGE_BYTES_MAX, LARGE_BYTES_MAX + 400 * 1024
        large = [pack(bytes(size), bytes_max=2 * LARGE_BYTES_MAX) for size in sizes]
        oversized = [
            Beat(job, large[0]),
            Item(job, "", large[1], 0),
            Part(job, "q", large[2], False),
        ]
        oversized += [Done(job, True, each) for each in large[2:]]
        for error, reports in (InvalidInput, malformed), (LimitExceeded, oversized):
            for report in reports:
                async with hand.refused(error):
                    await hand.exchange(
                        2, Beat(job, one), Item(job, "", one, 0), Part(job, "p", one, False), report
                    )
        await hand.exchange(2, Done(job, True, one), Exit(job))
        assert (await site.client.wait("r")).result == 1


@in_virtual_time
async def test_a_repeated_foreign_or_late_report_is_refused(tmp_path):
    """Only the identical repetition of the last exchange is accepted, and has no second effect."""
    async with cluster(tmp_path) as site:
        hand, other = await ByHand(site).take("r"), await ByHand(site).take("other")
        assert len(await hand.exchange(1, take=(1, 0))) == 1
        done, item = Done(hand.job, True, pack(1)), Item(hand.job, "", pack("once"), 0)
        async with hand.refused(Forbidden):
            await hand.exchange(2, done, caller="another token")
        async with hand.refused(InvalidInput):
            await other.exchange(2, done)
        for _ in range(2):
            await hand.exchange(2, item, done)
        for number, *reports in (
            (1,),
            (2, done),
            (4,),
            (3, done),
            (3, item),
            (3, Exit(hand.job), Exit(hand.job)),
        ):
            async with hand.refused(InvalidInput):
                await hand.exchange(number, *reports)
        assert [each.value async for each in site.client.stream("r")] == ["once"]
        await asyncio.sleep(15)
        async with other.refused(SessionEnded):
            await other.exchange(2, Done(other.job, True, pack(1)))
        assert (await site.client.show("other")).status == "running"


@in_virtual_time
async def test_invalid_offers_and_sessions_are_refused(tmp_path):
    """So is another protocol."""
    async with cluster(tmp_path) as site:
        hand = ByHand(site)
        changes = [{"name": "a\nb"}, {"queue": "a/b/c"}, {"signature": ""}, {"transactional": 3}]
        changes += [
            {"parameters": each}
            for each in ([("", 1, False)], [("a", 9, False)], [("a", 1, False)] * 2)
        ]
        lists = [[hand.offer] * 2, *([hand.offer._replace(**each)] for each in changes)]
        requests = [("offer", Announcement(each, [("q", "1,1,1,1")], True)) for each in lists]
        requests += [("open", Open(NONCE_END, "w", each, (1, 1))) for each in lists]
        requests += [
            ("open", Open(NONCE_END, "\x1b", [], (1, 1))),
            ("open", Open(NONCE_END, "w", [], (0, 1))),
        ]
        requests += [
            ("offer", Announcement([hand.offer], [("q", "many")], True)),
            ("wait", b""),
            ("other", b""),
        ]
        for request in requests:
            async with hand.refused(InvalidInput):
                await hand.send(*request)
        with pytest.raises(InvalidInput, match="run the same release on both"):
            await hand.send("wait", Wait("s"), version=protocol.PROTOCOL + 1)


@pytest.mark.long
@in_virtual_time
async def test_a_damaged_report_is_refused_or_is_another_valid_one(tmp_path):
    """No run parks, and no other error is raised."""
    random = Random(1)
    details = {
        "raftoral.used": 1,
        "raftoral.progress": [1, 1],
        "raftoral.interruptions": 1,
        "outcome": "unknown",
    }
    async with cluster(tmp_path) as site:
        for number in range(150):
            hand = await ByHand(site).take(f"r{number}")
            valid = failed(hand.job, "E", "m", details, "f", {"classes": ["a.E"], "traceback": ""})
            if number % 2:
                valid = Done(hand.job, True, pack({"a": [1, "b", b"c", None]}))
            while True:
                data = bytearray(protocol.encode(valid))
                data[random.randrange(len(data))] = random.randrange(256)
                with suppress(InvalidInput):
                    await hand.exchange(2, bytes(data), Exit(hand.job))
                    break
            view = await site.client.wait(f"r{number}", 1, or_parked=True)
            assert view.ended or view.holds, view


def test_the_waits_of_workers_have_their_own_share():
    """Whichever kind comes first, it leaves room for the other, and for requests that do not wait."""
    for workers_first, expected in (True, [30, 40]), (False, [60, 10]):
        limiter, connections = (
            ConnectionLimiter(80, trusts_user=False),
            [object() for _ in range(80)],
        )
        assert all(map(limiter.admit, connections))
        kinds = [
            limiter.worker_may_wait,
            lambda each, limiter=limiter: limiter.may_wait(each, True),
        ]
        assert [
            sum(map(each, connections)) for each in kinds[:: 1 if workers_first else -1]
        ] == expected


def test_all_scopes_of_a_token_are_sent_as_one_word():
    """It also means the scopes that only the node knows."""
    request = AddToken("ab" * 32, "all").to_request()
    assert request.body["scopes"] == ["all"]
    assert "work" in AddToken.from_request(request).scopes

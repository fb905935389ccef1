"""The check of edited Python code: offline and on starting nodes, in virtual time."""

import asyncio
import re
from zipfile import ZipFile

import pytest

from raftoral import UsageError
from raftoral.owner import capacity
from raftoral.registry import accepted
from raftoral.replay.history import AttemptFailed
from raftoral.runtime.definitions.checking import admission, check, reading
from raftoral.security.keys import create_ring
from tests.runtime.definitions.editing import (
    HARMLESS,
    RENAMED_STEP,
    RUNS,
    SECOND,
    SIGNALS,
    WITH_TOUR,
    Hotel,
)
from tests.runtime.executors import run
from tests.runtime.non_members import without_seats
from tests.runtime.pods import eventually

MARK = ".allow_changed_arguments()"
STEP = 'yield from Compute("spa", book, "spa")'
ACCEPTED = {"booked", "busy", "arrived"}
QUOTED = {"quoted", *ACCEPTED}
FAILS = {'yield from ReceiveSignal("leave", int)': 'raise WorkflowFailed("Closed")'}
EDITS = [
    (RENAMED_STEP, QUOTED),
    ({'"hello"': '"welcome"'}, QUOTED),
    ({'@activity("quote")': '@activity("price")'}, QUOTED),
    ({"    cents: int": "    cents: int\n    tax: int"}, QUOTED),
    ({"# accepted": STEP}, ACCEPTED),
    ({'"key"': '"card"'}, ACCEPTED),
    ({"book, guest)": 'book, guest.replace("busy", "other"))'}, {"busy"}),
    ({'yield from ReceiveSignal("ask"': 'guest += 1\n    yield from ReceiveSignal("ask"'}, {*RUNS}),
    (FAILS, {"arrived"}),
    ({"stay(guest: str": "stay(guest: int"}, {*RUNS}),
    ({"(what: str) -> str": "(what: str) -> int"}, ACCEPTED),
    (SECOND | {"stay(guest: str": "stay(guest: str, floor: int"}, {*RUNS}),
    (HARMLESS, set()),
    ({"booking": "reserve"}, set()),
    ({"def free": "def release", " free,": " release,", "free]": "release]"}, set()),
    ({"    cents: int": "    cents: int\n    def __repr__(self): return 'quote'"}, set()),
    ({"    cents: int": "    cents: int\n    tax: int = 0"}, set()),
    ({'"hello")': f'"welcome"){MARK}'}, set()),
    ({"book, guest)": f"book, guest.upper()){MARK}"}, set()),
    ({"# accepted": 'yield from Log("accepted")'}, set()),
    ({"    return price": f"    {STEP}\n    return price"}, set()),
    (SECOND | {"# accepted": f"if run_version() >= 2:\n        {STEP}"}, set()),
]
"""Each edit, with the runs that would not continue."""


def named(refusal):
    """Return the runs that a refusal names."""
    return {*re.findall(r"run (\S+) would not continue", refusal)}


@pytest.fixture
def checks(monkeypatch):
    """Collect the reports of the checks on nodes."""
    reports = []

    async def recording(*arguments):
        reports.append(await check.check_release(*arguments))
        return reports[-1]

    monkeypatch.setattr(admission, "check_release", recording)
    return reports


@pytest.fixture
def keys(tmp_path, monkeypatch):
    """Return a key file, which commands also find."""
    create_ring(tmp_path / "keys")
    monkeypatch.setenv("RAFTORAL_ENCRYPTION", str(tmp_path / "keys"))
    return str(tmp_path / "keys")


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(("nodes", "is_encrypted"), [(1, False), (1, True), (5, False)])
@run
async def test_the_command_and_a_starting_node_name_the_same_runs(
    tmp_path, keys, nodes, is_encrypted
):
    """Each has a line and a remedy. No refusal parks a run or records anything."""
    async with Hotel(tmp_path, encryption=keys if is_encrypted else None) as hotel:
        first, pod = await hotel.open(nodes), nodes - 1
        for edit, expected in EDITS:
            code = hotel.code(edit)
            report = await hotel.check(code)
            assert {each.key.id for each in report.incompatible} == expected, edit
            assert (report.runs, report.unchecked) == (len(RUNS), 0)
            refusal = await hotel.restart(code, pod)
            assert (named(refusal), bool(refusal)) == (expected, bool(expected)), edit
            if refusal:
                for line in re.findall("would not continue: .*", refusal):
                    assert re.search(r"stay_\d+\.py:\d+", line)
                assert "\n  help: " in refusal
                assert not (is_encrypted and re.search("hello|suite|'key'", refusal))
                assert not await hotel.restart(first, pod)
                engine, types = (
                    hotel.engines[pod],
                    accepted.activity_types(code.activities.values()),
                )
                digest = accepted.digest_of(code.declared_workflows(), types, code.newest_versions)
                assert not accepted.find(
                    engine.services.routing.topology, "stay", digest, engine.node
                )
                assert len(await hotel.node().definitions()) == 1
            assert not await hotel.node().list("parked"), edit
        for run_id in RUNS.keys() - {"busy"}:
            await hotel.send(run_id, *SIGNALS[RUNS[run_id] :])
            assert (await hotel.node().reaches(run_id, "completed")).result == 5


@pytest.mark.long
@run
async def test_only_code_that_is_new_to_a_node_is_checked(tmp_path, checks):
    """The previous image starts, although a newer run parks on it. `versions` shows the source that runs."""
    async with Hotel(tmp_path) as hotel:
        first, second = await hotel.open(), hotel.code(SECOND, {"# accepted": "nights += 0"})
        assert not await hotel.restart(second)
        assert [each.compatible for each in checks] == [0, len(RUNS)]
        assert "nights += 0" in (await hotel.node().definition("stay", 1)).source
        await hotel.node().start("stay", "later", id="later")
        assert named("\n".join((await hotel.check(first)).lines())) == {"later"}
        assert not await hotel.restart(first)
        assert "nights += 0" not in (await hotel.node().definition("stay", 1)).source
        assert "nights += 0" in (await hotel.node().definition("stay", 2)).source
        await hotel.send("later", "ask")
        assert await hotel.parked() == {"later"}
        assert not await hotel.restart(second)
        assert not await hotel.restart(second)
        assert (await hotel.parked(), len(checks)) == (set(), 2)


@pytest.mark.long
@run
async def test_a_node_that_joins_with_recorded_code_and_dev_are_exempt(tmp_path, checks):
    """Every other node checks for itself, since runs move on during a rollout."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(3, runs={"quoted": 1})
        assert len(checks) == 1
        edited = hotel.code({"# accepted": STEP})
        owner = (await hotel.node().show("quoted")).owner - 1
        early, late = {0, 1, 2} - {owner}
        assert not await hotel.restart(edited, early)
        await hotel.send("quoted", "accept")
        await asyncio.sleep(1)
        assert named(await hotel.restart(edited, late)) == {"quoted"}
        assert not await hotel.restart(edited, late, dev=True, join=())
        assert named(await hotel.restart(hotel.code(RENAMED_STEP), 3)) == {"quoted"}


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(("edit", "expected"), [(HARMLESS, set()), (RENAMED_STEP, QUOTED)])
@run
async def test_nodes_that_restart_together_all_reach_a_decision(tmp_path, edit, expected):
    """The last one starts late, and needs the votes of those that have already refused."""
    async with Hotel(tmp_path) as hotel:
        first, code = await hotel.open(3), hotel.code(edit)

        async def restart(pod, registry):
            await asyncio.sleep(4 * pod)
            return await hotel.restart(registry, pod)

        await hotel.stop(0, 1, 2)
        refusals = await asyncio.gather(*(restart(pod, code) for pod in range(3)))
        assert [*map(named, refusals)] == [expected] * 3
        if expected:
            await asyncio.gather(*(hotel.restart(first, pod) for pod in range(3)))
        assert not await hotel.parked()


@pytest.mark.long
@run
async def test_a_node_votes_and_shows_progress_while_it_checks(tmp_path, monkeypatch):
    """It owns no run meanwhile, and does not count as having the code."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(3)
        released, decrypt = asyncio.Event(), admission.decrypt_batch

        async def slowly(*arguments):
            await released.wait()
            return await decrypt(*arguments)

        monkeypatch.setattr(admission, "decrypt_batch", slowly)
        restart = asyncio.create_task(hotel.restart(hotel.code(HARMLESS), 2))
        await eventually(
            lambda: 2 in hotel.engines and "in group 1 of 2" in hotel.engines[2].waiting
        )
        await hotel.stop(1)
        await hotel.send("arrived", "leave")
        await hotel.node().reaches("arrived", "completed")
        assert not await hotel.parked()
        assert {each.owner for each in await hotel.node().list("running")} == {1}
        (missing,) = await hotel.node().missing([await hotel.node().definition("stay")])
        assert "still checking" in missing[3]
        released.set()
        assert not await restart


@pytest.mark.long
@run
async def test_an_override_parks_the_named_runs(tmp_path):
    """That includes a run that the code would fail, also after a restart without the setting."""
    async with Hotel(tmp_path) as hotel:
        first, failing = await hotel.open(), hotel.code(FAILS)
        for allowed in (True, False):
            assert not await hotel.restart(failing, allow_incompatible_runs=allowed)
            assert await hotel.parked() == {"arrived"}
            assert "would fail at once" in (await hotel.node().show("arrived")).reason
        assert not await hotel.restart(first)
        await hotel.send("arrived", "leave")
        await hotel.node().reaches("arrived", "completed")


@pytest.mark.long
@run
async def test_since_rises_once_nothing_needs_the_old_version(tmp_path):
    """A live run, a share and a schedule each refuse it. Failed runs only warn."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, FAILS, runs={"new": 0, "failed": 3})
        await hotel.node().put_schedule("yearly", "stay", ["ann"], when="@yearly", version=1)
        both, only_new = hotel.code(SECOND), hotel.code(SECOND, {"since=1": "since=2"})
        refusal = await hotel.restart(only_new)
        assert named(refusal) == {"new"}
        for text in ("takes 100 %", "schedule yearly", "migrate stay --from 1 --to 2"):
            assert text in refusal
        assert not await hotel.restart(both)
        await hotel.node().migrate("new", 2)
        assert not (await hotel.check(both)).notes
        await hotel.node().drop_schedule("yearly")
        assert "you can write since=2" in (await hotel.check(both)).notes[0]
        assert "has 1 failed run" in (await hotel.check(only_new)).warnings[0]
        assert not await hotel.restart(only_new)


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "edit"),
    [
        ("parameters", {"stay(guest: str": "stay(guest: str, floor: int = 0"}),
        (
            "search",
            {
                "since=1": 'since=1, search=("n",)',
                "    return price": '    yield from Checkpoint("n", 1)\n    return price',
            },
        ),
        ("retention", {"since=1": 'since=1, retention="9d"'}),
    ],
)
@run
async def test_a_changed_interface_needs_a_higher_version(tmp_path, option, edit):
    """The remedy is accepted."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(runs={"new": 0})
        assert f"`{option}` of stay version 1; write version=2" in await hotel.restart(
            hotel.code(edit)
        )
        assert not await hotel.restart(hotel.code(edit, SECOND))


@pytest.mark.long
@run
async def test_a_run_that_a_bug_has_parked_blocks_no_release(tmp_path):
    """The fix resumes it."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(runs={"zero": 0})
        await hotel.send("zero", *SIGNALS, value=0)
        assert await hotel.parked() == {"zero"}
        assert not await hotel.restart(hotel.code(HARMLESS))
        assert not await hotel.restart(hotel.code({"// nights": "// (nights or 1)"}))
        await hotel.node().reaches("zero", "completed")


@run
async def test_a_compensation_in_flight_is_no_new_failure(tmp_path):
    """It has no event yet, so its owner reports it. Code that would drop it is refused."""
    slow = {"    return None": "    import asyncio\n    await asyncio.sleep(3600)"}
    declines = {'"arrive", int)': '"arrive", int)\n    raise WorkflowFailed("Full")'}
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, slow, declines, runs={"arrived": 3})
        assert not (await hotel.check(hotel.code(declines, HARMLESS))).is_refused
        (found,) = (await hotel.check(hotel.code())).incompatible
        assert "compensation of `room` has started" in found.reason


@run
async def test_an_evicted_run_that_fails_on_its_own_code_blocks_no_release(tmp_path):
    """A queued run records its failure only once it is admitted. A new failure is still refused."""

    def declines(*guests):
        first = 'yield from ReceiveSignal("ask"'
        return {first: f'if guest in {guests}:\n        raise WorkflowFailed("Full")\n    {first}'}

    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, declines("late"), runs={})
        executors = hotel.engines[0].executors.values()
        for executor in executors:
            executor.cached_runs_max = 0
        await hotel.node().set_queue("desk", concurrency=1)
        for guest in ("first", "late", "next"):
            await hotel.node().start_run("stay", [guest], id=guest, queue="desk")
            await asyncio.sleep(1)
        assert any("late" in executor.evicted for executor in executors)
        (found,) = (await hotel.check(hotel.code(declines("late", "next")))).incompatible
        assert found.key.id == "next"


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [True, False])
@run
async def test_unread_signals_are_checked(tmp_path, keys, is_encrypted):
    """They are not in the run's history."""
    async with Hotel(tmp_path, encryption=keys if is_encrypted else None) as hotel:
        await hotel.open(runs={"new": 0})
        await hotel.send("new", "leave")
        assert not (await hotel.check(hotel.code(HARMLESS))).is_refused
        (new,) = (
            await hotel.check(hotel.code({'"leave", int': '"leave", list[str]'}))
        ).incompatible
        assert "unread signal `leave`" in new.reason


@run
async def test_completed_and_unreadable_runs_only_warn(tmp_path, keys, monkeypatch, caplog):
    """A command without any key is an error, because it would check nothing."""
    async with Hotel(tmp_path, encryption=keys) as hotel:
        await hotel.open(runs={"new": 0, "done": 4})
        code = hotel.code(RENAMED_STEP)
        report = await hotel.check(code)
        assert not report.is_refused
        assert "does not replay 1 completed run of stay (done)" in report.warnings[0]
        monkeypatch.delenv("RAFTORAL_ENCRYPTION")
        with pytest.raises(UsageError, match="set RAFTORAL_ENCRYPTION"):
            await hotel.check(code)
        assert not await hotel.restart(code, encryption=None)
        assert "the check skips 1 run of stay (new)" in caplog.text


@pytest.mark.long
@run
async def test_a_node_without_a_replica_reads_batches_in_parts(tmp_path, monkeypatch, checks):
    """If the group has lost its majority, the node starts with a warning."""
    monkeypatch.setattr(reading, "PART_BYTES", 100)
    monkeypatch.setattr(reading, "VISITED_MAX", 2)
    with without_seats():
        async with Hotel(tmp_path, groups=1) as hotel:
            await hotel.open(5)
            assert not hotel.engines[4].executors
            assert named(await hotel.restart(hotel.code(RENAMED_STEP), 4)) == QUOTED
            assert not await hotel.restart(hotel.code(HARMLESS), 4)
            assert checks[-1].compatible == len(RUNS)
            await hotel.stop(1, 2)
            await hotel.stop(4)
            assert not await hotel.restart(hotel.code(RENAMED_STEP), 4)
            assert "group 1, which is unavailable" in checks[-1].warnings[0]


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(("nodes", "is_encrypted"), [(1, False), (3, True)])
@run
async def test_a_step_in_its_first_attempt_keeps_its_name_call_and_key(
    tmp_path, keys, nodes, is_encrypted
):
    """Its owner reports the attempt, and records it when it stops."""
    slow = {"    return Quote(5)": "    import asyncio\n    await asyncio.sleep(3600)"}
    keyed = {'"hello")': '"hello").idempotency_key(str("private"))'}
    async with Hotel(tmp_path, encryption=keys if is_encrypted else None) as hotel:
        await hotel.open(nodes, slow, keyed, runs={"new": 0, "quoted": 1})
        owner = (await hotel.node().show("quoted")).owner - 1
        edits = RENAMED_STEP, {"hello": "hi"}, {'"private"))': f'"other")){MARK}'}
        refused = [hotel.code(), *(hotel.code(keyed, edit) for edit in edits)]
        marked = hotel.code(keyed, {'"hello")': f'"hi"){MARK}'})
        assert not (await hotel.check(marked)).is_refused
        for code in refused:
            report = await hotel.check(code, (owner + 1) % nodes)
            assert [each.key.id for each in report.incompatible] == ["quoted"]
        with ZipFile(tmp_path / "stay.live") as copy:
            assert any(b"private" in copy.read(each) for each in copy.namelist()) != is_encrypted
        for code in refused:
            assert named(await hotel.restart(code, owner)) == {"quoted"}
        for pod in sorted(range(nodes), key=lambda each: each != owner):
            assert not await hotel.restart(marked, pod)
        await hotel.node().resolve("quoted", "quote", "again")  # The stop has cut it off.
        await hotel.send("quoted", *SIGNALS[1:])
        await hotel.node().reaches("quoted", "completed")
        assert not (await hotel.check(hotel.code(keyed, {"private": "other"}))).warnings


@pytest.mark.long
@run
async def test_a_step_between_attempts_keeps_its_key_and_name(tmp_path, monkeypatch):
    """That holds even if its failures are stored outside the history."""
    monkeypatch.setattr(capacity, "omit_if_full", lambda *given: _omitted(given[-1]))
    async with Hotel(tmp_path) as hotel:
        await hotel.open(runs={"busy": 3, "arrived": 3})
        keyed = hotel.code({"book, guest)": "book, guest).idempotency_key(guest)"})
        (found,) = (await hotel.check(keyed)).incompatible
        assert "another idempotency key" in found.reason
        renamed = hotel.code({'"table"': '"desk"'})
        assert len((await hotel.check(renamed)).incompatible) == 2
        assert named(await hotel.restart(renamed)) == {"busy", "arrived"}


def _omitted(event):
    return event._replace(omitted=True) if isinstance(event, AttemptFailed) else event


@pytest.mark.long
@run
async def test_an_unread_message_keeps_its_name(tmp_path):
    """Declaring the old name says that it may stay unread."""
    update = {"Saga, ": "Saga, Update, ", "# accepted": 'yield from Update("extend", int, abs)'}
    renamed = {'"leave"': '"depart"', '"extend"': '"prolong"'}
    declared = {"since=1": 'since=1, signals={"leave": int}, updates={"extend": int}'}
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, update, runs={"new": 0, "signalled": 0, "updated": 0})
        await hotel.send("signalled", "leave")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(hotel.node().update("updated", "extend", 1), 1)
        assert named(await hotel.restart(hotel.code(update, renamed))) == {"signalled", "updated"}
        assert not await hotel.restart(hotel.code(update, renamed, declared))


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [True, False])
@run
async def test_the_input_of_a_schedule_must_fit(tmp_path, keys, is_encrypted):
    """A paused schedule blocks no release."""
    async with Hotel(tmp_path, encryption=keys if is_encrypted else None) as hotel:
        await hotel.open(runs={})
        await hotel.node().put_schedule("yearly", "stay", {"guest": "ann"}, when="@yearly")
        renamed = hotel.code(SECOND, {"guest": "visitor"})
        assert "input of schedule yearly" in (await hotel.check(renamed)).conflicts[0]
        assert "input of schedule yearly" in await hotel.restart(renamed)
        assert "schedule yearly starts stay" in await hotel.restart(
            hotel.code({'"stay"': '"visit"'})
        )
        assert not await hotel.restart(hotel.code(HARMLESS))
        await hotel.node().pause_schedule("yearly")
        assert not await hotel.restart(renamed)


@pytest.mark.long
@run
async def test_the_last_node_with_a_workflow_keeps_it_for_its_runs(tmp_path):
    """The others may drop it. An override and a return to earlier code both start."""
    async with Hotel(tmp_path) as hotel:
        both, without = await hotel.open(3, WITH_TOUR, runs={}), hotel.code()
        await hotel.node().start("tour", id="t")
        assert [named(await hotel.restart(without, pod)) for pod in range(3)] == [
            set(),
            set(),
            {"t"},
        ]
        forced = hotel.code(HARMLESS)
        assert not await hotel.restart(forced, 2, allow_incompatible_runs=True)
        assert not await hotel.restart(both, 2)
        assert not await hotel.restart(forced, 2)
        await hotel.node().terminate("t")
        assert not await hotel.restart(without, 2)

"""A narrow grant allows one operation, on one target, by every way into a node."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from raftoral import Approval, Client, Flow, Forbidden, Queue, Registry, UsageError, durable
from raftoral.api import access, serving
from raftoral.cli import main
from raftoral.interface import operations
from raftoral.interface.operations import grants, runs
from raftoral.interface.operations.base import BY_NAME, REQUIRED
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.security.tokens import SCOPES, grants_in, unit_of
from tests.security.access import Secured, call
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.interface.operations.base import Call

OPERATIONS = [*BY_NAME.values()]
"""All but `start_many`, whose items need the grants of `start`."""
MINE = "workflow mine version 1 () { }"
CODE = rwf_definition(compile_source(Source("mine.rwf", MINE)).units[0])
DAY = datetime(2030, 1, 1, tzinfo=UTC)
EXAMPLES: dict[str, Any] = {
    **dict.fromkeys(("version", "position", "count", "protocol", "owner"), 1),
    "ids": ["r"],
    "verdict": "fail",
    "state": "active",
    "replicas": 3,
    "kind": "open",
    "start": DAY,
    "end": DAY,
    "digest": "0" * 64,
    "scopes": "read",
    "serial": "1",
    "data": b"",
    "what": MINE,
    "definition": CODE,
    "definitions": [CODE],
}
"""The required arguments that are not a name. Every name is ``mine``."""

TARGETS = {
    "workflow": """start list list_approvals show_approval decide deploy amend deploy_all missing check_workers
        check_calls definition describe set_version compare_versions live_histories""",
    "topic": "publish_event",
    "schedule": """put_schedule show_schedule drop_schedule pause_schedule resume_schedule trigger_schedule
        backfill_schedule""",
    "queue": "put_queue",
}
UNTARGETED = """
    count attention changes stops show wait_for_any watch history mailbox follow query signal update cancel terminate
    kept_events
    skip resolve pause migrate migrate_as_new resume retry fork complete_callback fail_callback beat_callback
    read_stream list_schedules callers definitions status nodes remove_node set_replicas grow_groups set_time_back
    show_clock advance_clock queues undelivered_tasks finish_upgrade reopen backup metrics add_token tokens check_token
    revoke_token revoke_certificate delete compact work workers forget_activity
""".split()  # noqa: SIM905
TARGETED = " ".join(TARGETS.values()).split()
NARROW = [*BY_NAME, *(f"{name}:{target}" for name in TARGETED for target in ("mine", "other"))]


class Reached(Exception):
    """The request was allowed."""


class Stub:
    """A node that only tells the workflow of the run ``of-mine``."""

    async def _perform(self, op: Call, **_: object) -> Any:
        if isinstance(op, runs.Show) and op.id == "of-mine":
            return SimpleNamespace(name="mine")
        raise Reached

    def _stream(self, _op: Call) -> Any:
        raise Reached


def example(kind: type[Call], /, **given: Any) -> Call:
    """Return a valid call whose target is ``mine``."""
    spec = kind.spec
    wanted = [
        each.name for each in spec.fields if each.default is REQUIRED or each.name == spec.target
    ]
    values = {name: EXAMPLES.get(name, "mine") for name in wanted}
    if spec.name in ("show_approval", "decide"):
        values["id"] = "of-mine:0123"
    return kind(**values | given)


def refusal(op: Call, *scopes: str) -> access.Denied | None:
    """Serve a call without a loop, unless it compiles, and return its refusal."""

    async def caller() -> access.Caller:
        return access.Caller("token", scopes)

    async def read() -> Any:
        return op.to_request()

    work = serving.serve(Stub(), type(op), serving.Incoming(caller, read, {}, "/", "here"))
    try:
        asyncio.run(work) if op.spec.name == "deploy" else work.send(None)
    except access.Denied as denied:
        return denied
    except Reached:
        return None
    raise AssertionError(op)


def test_each_operation_says_whether_it_has_a_target() -> None:
    """Enter a new one above, and if it does the work of another, give it `Call.further_needs`."""
    assert sorted(each.spec.name for each in OPERATIONS) == sorted([*TARGETED, *UNTARGETED])
    assert sorted(each.spec.name for each in OPERATIONS if each.spec.target) == sorted(TARGETED)
    assert {each.spec.name for each in operations.OPERATIONS} - {*BY_NAME} == {"start_many"}
    assert {*BY_NAME} & {*SCOPES, "all"} == {"work"}


@pytest.mark.long
def test_each_narrow_grant_allows_only_its_operation() -> None:
    """With ``values``, which allows nothing by itself. A schedule also needs the start of its workflow."""
    calls = {kind.spec.name: example(kind) for kind in OPERATIONS}
    for grant in NARROW:
        name, _, target = grants.checked_grants([grant])[0].partition(":")
        more = ["start:mine"] if name == "put_schedule" else []
        allowed = {each for each, op in calls.items() if not refusal(op, grant, "values", *more)}
        expected = [*(["start"] if more else []), *([name] if target != "other" else [])]
        assert allowed == {*expected}, grant


@pytest.mark.parametrize("kind", OPERATIONS, ids=lambda kind: kind.spec.name)
def test_a_refusal_names_the_smallest_grant(kind: type[Call]) -> None:
    """It is enough, and no part of it can be left out."""
    op, name = example(kind), kind.spec.name
    has = f"{name}:other" if kind.spec.target else "no_such_scope"
    denied = refusal(op, has)
    assert denied is not None
    smallest = denied.smallest.split(",")
    assert denied.smallest in str(denied) or " and ".join(smallest) in str(denied)
    assert (f"{name}:mine" if kind.spec.target else name) in smallest
    assert refusal(op, *smallest) is None
    assert all(refusal(op, *{*smallest} - {each}) for each in smallest)
    assert refusal(op, *kind.spec.scopes.split()) is None


@pytest.mark.parametrize(
    ("name", "given", "needed"),
    [
        ("signal", {"start": "payout"}, "start:payout"),
        ("update", {"start": "payout"}, "start:payout"),
        ("signal", {"run_id": "topic.pay:k", "start": "topic.pay"}, "publish_event:pay"),
        ("start", {"policy": "retry_failed"}, "start"),
        ("start", {"queue": "q", "queue_limits": "1"}, "put_queue:q"),
        ("put_schedule", {"workflow": "payout"}, "start:payout"),
        ("retry", {"version": 2}, "migrate"),
        ("fork", {"replaces": True}, "terminate"),
        ("list", {"name": None}, "list"),
        ("list", {"attributes": {"a": 1}}, "values"),
        ("list_approvals", {"workflow": None}, "list_approvals"),
        ("deploy", {"what": MINE + MINE.replace("mine", "payout")}, "deploy:payout"),
        ("deploy_all", {"definitions": [CODE, replace(CODE, name="payout")]}, "deploy_all:payout"),
        ("deploy_all", {"definitions": []}, "deploy_all"),
        ("work", {"kind": "outbox"}, "act,read,values"),
    ],
)
def test_an_argument_reaches_no_other_operation_or_target(
    name: str, given: dict[str, Any], needed: str
) -> None:
    """Each of these does the work of another request."""
    op, own = example(BY_NAME[name], **given), f"{name}:mine" if name in TARGETED else name
    assert getattr(refusal(op, own), "smallest", None) == needed
    assert refusal(op, own, *needed.split(",")) is None


def test_a_stranger_does_not_learn_the_workflow_of_a_run() -> None:
    """A reader may, and so may whoever decides for another workflow."""
    op = example(BY_NAME["decide"])
    named = [refusal(op, has).smallest for has in ("publish_event:x", "read", "decide:other")]
    assert named == ["decide", "decide:mine", "decide:mine"]


@pytest.mark.parametrize(
    ("scope", "message"),
    [
        ("terminate:order", "takes no target"),
        ("act:order", "takes no target"),
        ("start:", "the target of the scope start"),
        ("start:*", "one exact name"),
        ("publish:payments", "Did you mean publish_event"),
        ("", "name some of the scopes"),
    ],
)
def test_a_grant_that_could_allow_nothing_is_refused(scope: str, message: str) -> None:
    """The message says what to write."""
    with pytest.raises(UsageError, match=message):
        grants.checked_grants(scope)


def test_a_team_in_a_certificate_is_no_grant() -> None:
    """Another issuer may have named one like an operation."""
    issued = ("read", "backup", "start:a", "start:a:")
    assert grants_in([*map(unit_of, issued), "deploy", "Finance"]) == issued


# ------------------------------------------------------------------ on a node
@durable("dispute")
def dispute() -> Flow[bool]:
    """Wait for an approval."""
    return (yield from Approval("judge", "the parcel")).approved


@durable("payout")
def payout() -> Flow[bool]:
    """Wait for another."""
    return (yield from Approval("judge", "the money")).approved


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A node with two workflows that each wait for an approval."""
    made = Secured(tmp_path_factory.mktemp("grants"), Registry.of(dispute, payout))
    with made.node:
        yield made


def _approval(site: Secured, workflow: str, run: str) -> str:
    site.node.start(workflow, id=run)
    return until(lambda: site.node.show(run).approvals)[0].id


@pytest.mark.long
def test_http_grpc_and_certificates_agree(site: Secured, caplog: pytest.LogCaptureFixture) -> None:
    """The audit log has the grant that was missing."""
    token, url = site.node.create_token("start:dispute"), site.node.node.url
    arguments = ["certs", "client", "ci", "--dir", str(site.folder / "own")]
    assert main([*arguments, "--scope", f"start:dispute,status,start:{'x' * 200}"]) == 0
    for tls, given in ((site.folder / "public", token), (site.folder / "own" / "ci", "")):
        with Client(url, tls=tls, token=given) as client, caplog.at_level(logging.INFO):
            assert client.start("dispute").id.startswith("dispute-")
            with pytest.raises(Forbidden, match="needs the scope act, or just start:payout;"):
                client.start("payout")
            with pytest.raises(Forbidden, match="just put_queue:q;"):
                client.start_run("dispute", queue=Queue("q", concurrency=1))
            assert given or client.status().nodes
    assert "'POST /v1/runs (needs start:payout)': forbidden" in caplog.text
    with site.channel() as channel:
        assert call(channel, token, "Start", name="dispute")
        with pytest.raises(grpc.RpcError, match="just start:payout"):
            call(channel, token, "Start", name="payout")


@pytest.mark.long
def test_an_approver_sees_and_decides_one_workflow_in_the_console(site: Secured) -> None:
    """The link of a notification names only the approval."""
    mine, other = _approval(site, "dispute", "d-1"), _approval(site, "payout", "p-1")
    reading = "list_approvals:dispute,show_approval:dispute,values"
    with site.http(site.node.create_token(reading)) as http:
        assert "or just decide:dispute" in http.get("/approvals", params={"id": mine}).text
    with site.http(site.node.create_token(f"{reading},decide:dispute")) as http:
        page = http.get("/approvals", params={"id": mine})
        assert (page.status_code, "the parcel" in page.text) == (200, True)
        assert 'action="/v1/approvals/decide"' in page.text
        pages = [page.text, http.get("/approvals", params={"id": other}).text]
        assert "show_approval:payout" in pages[1]
        assert "the money" not in "".join(pages)
        for path in (
            "",
            "runs/d-1",
            "runs/d-1/events",
            "runs/d-1/export",
            "approvals?workflow=payout",
        ):
            assert http.get(f"/{path}").status_code == 403, path
        for path in ("workflows", "workflows/dispute", "schedules", "cluster", "openapi.json"):
            assert http.get(f"/{path}").status_code == 403, path
        decided = [
            http.post("/v1/approvals/decide", json={"id": each, "decision": {"approved": True}})
            for each in (other, mine, mine)
        ]
        assert [each.status_code for each in decided] == [403, 200, 200]
    with site.http(site.node.create_token("list:payout")) as http:
        text = http.get("/").text
        assert ("p-1" in text, "d-1" in text) == (True, False)
    with site.http(site.node.create_token("show,cancel")) as http:
        text = http.get("/runs/p-1").text
        assert ("/p-1/cancel" in text, "/p-1/terminate" in text) == (True, False)

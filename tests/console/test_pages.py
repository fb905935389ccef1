"""The pages and their data on a real node, without a browser."""

from __future__ import annotations

import asyncio
import html
import re
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import httpx
import pytest
from starlette.applications import Starlette

from raftoral import Client, InvalidInput, Node, Registry, activity, remember
from raftoral.api import console
from raftoral.api.access import Caller
from raftoral.cli import main
from raftoral.cli.deploy.plan import _preview
from raftoral.console import pages, render
from raftoral.errors import Unauthenticated
from raftoral.interface.explanations import headline
from raftoral.interface.views import AttentionView, WarningView
from tests.console import shop
from tests.console.shop import FAILED, HOSTILE, market
from tests.harness.bench.processes import Cluster, Member
from tests.runtime.virtual_node import compiled
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("console")]

RUNS = ["o-7719", "o-7712", "o-7713", "o-7724", "p-1", "b-1", "s-214", "f-1", "v-1", "v-2"]
PATHS = [
    "/",
    "/cluster?dead=1",
    "/schedules",
    "/workflows",
    "/workflows/order",
    *(f"/runs/{r}" for r in RUNS),
    *(f"/runs/{r}/events" for r in RUNS),
]
PAYLOADS = ["espresso", "4111-1111", "gateway", "bank says", "658.00", "cost centre", "t-o-7712"]


class Shop(NamedTuple):
    """A node, and clients of it that may do everything."""

    member: Member
    client: Client
    web: httpx.Client

    def signed_in(self, scopes: str, name: str = "") -> dict[str, str]:
        """Return the header of a browser that has signed in with a new token."""
        answer = self.web.post(
            "/session", json={"token": self.client.create_token(scopes, name=name)}
        )
        self.web.cookies.clear()
        assert "HttpOnly; Path=/; SameSite=strict" in answer.headers["set-cookie"]
        return {"cookie": answer.headers["set-cookie"].partition(";")[0]}

    def words(self, path: str) -> str:
        """Return the text of a page."""
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", self.web.get(path).text)).split())


@pytest.fixture(scope="module")
def day(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """The shop on one node with four groups."""
    folder = tmp_path_factory.mktemp("shop")
    environment = {"GATEWAY_DOWN": str(folder), "RAFTORAL_GROUPS": "4"}
    with Cluster(folder, app=Path(shop.__file__), size=1, environment=environment) as made:
        (member,) = made.members
        with (
            Client(member.url, timeout=120) as client,
            httpx.Client(base_url=member.url, timeout=60, limits=httpx.Limits()) as web,
        ):
            shop.fill(client)
            yield Shop(member, client, web)
    assert "unexpectedly" not in member.log.read_text()


@pytest.mark.long
def test_what_needs_a_person_has_one_row_for_each_cause(
    day: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """A declared error is none; the filter of each row finds its runs; the terminal has the same words."""
    causes = day.client.attention().causes
    assert [each.kind for each in causes] == [
        "failed",
        *["parked"] * 2,
        "failing",
        *["waits"] * 3,
        "paused",
    ]
    assert sorted(causes[0].examples) == FAILED
    for each in causes:
        assert {run.id for run in day.client.list(where=each.where)} == {*each.examples}
    line = "payments.charge failed: Unavailable: gateway answered 503"
    assert line in day.words("/")
    for command in ("attention", "top"):
        assert main([command, "--node", day.member.url]) == 0
        assert line in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize(
    ("run", "title"),
    [
        ("o-7719", "payments.charge failed 5 times"),
        ("o-7713", "It ended with CardDeclined"),
        ("o-7724", "The wait times out in 23h"),
        ("o-7724", "), at most 1d"),
        ("v-1", "It is waiting for the signal yes or no"),
        ("f-1", "of 50 of echo"),
        ("b-1", "KeyError: 'espresso'"),
        ("s-214", "No node can run it"),
    ],
)
def test_page_and_command_say_why(
    day: Shop, run: str, title: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """In the same words."""
    main(["show", run, "--node", day.member.url])
    assert title in re.findall(r"(?m)^why .*", capsys.readouterr().out)[0]
    assert title in day.words(f"/runs/{run}")


@pytest.mark.long
def test_a_stop_has_the_places_and_values_of_its_moment(day: Shop) -> None:
    """In both languages, and for each open branch."""
    replay = day.client.stops("o-7719", 1, 200)
    failed = replay.stops[replay.failures[0] - 1]
    assert failed.title == "Attempt 1 of payments.charge failed"
    assert [(each.place, each.asks) for each in failed.branches] == [
        ("41:5", "compute payments.charge")
    ]
    assert (failed.steps["41:5"], replay.stops[-1].steps["41:5"]) == ([0, 0, 1], [0, 1, 4])
    statuses = [each.branches[0].values.get("status") for each in replay.stops]
    assert statuses[:3] == [None, '"received"', '"waiting for approval"']
    assert 'data-at="41:5"' in replay.workflow.picture
    assert "46:5" not in replay.reached
    assert [each.values["number"] for each in day.client.stops("f-1").stops[0].branches[1:]] == [
        "-1",
        "-2",
    ]
    short, whole = (day.client.stops("p-1", whole=each) for each in (False, True))
    assert len(short.stops[0].branches[0].values["order"]) == 203
    assert "espresso" in whole.stops[0].branches[0].values["order"]
    assert f'"n step" data-at="{short.stops[0].branches[0].place}"' in short.workflow.picture
    with pytest.raises(InvalidInput):
        day.client.stops("p-1", 1, 201)


@pytest.mark.long
def test_totals_find_their_step_in_the_picture_of_a_file_that_was_not_formatted(day: Shop) -> None:
    """Both count the lines of the stored text."""
    (found,) = [c for c in day.client.count("workflow", "version", "step") if c.workflow == "fan"]
    assert re.search(f'"n step" data-at="{found.line}:', day.client.describe("fan").picture)


@pytest.mark.long
def test_a_reader_sees_no_payload_and_changes_nothing(day: Shop) -> None:
    """Not even just after somebody with all scopes has seen the same pages. Each form of those is refused."""
    paths = [
        *PATHS,
        "/v1/attention",
        "/runs/p-1/export",
        *(f"/v1/runs/{r}/stops?first=1&last=99&whole=1" for r in RUNS),
    ]
    reader = day.signed_in("read")
    answers = [(day.web.get(path), day.web.get(path, headers=reader)) for path in paths]
    assert all(each.status_code == 200 for each, _ in answers)
    assert [each.url.path for _, each in answers if each.status_code != 200] == ["/runs/p-1/export"]
    full, hidden = ("".join(each.text for each in side) for side in zip(*answers, strict=True))
    assert [each for each in PAYLOADS if each in hidden or each not in full] == []
    forms = {*re.findall(r'method="post" action="(/v1/[^"?]*)"', full)}
    assert len(forms) > 20
    assert {day.web.post(path, json={}, headers=reader).status_code for path in forms} == {403}
    assert 'action="/v1/' not in hidden
    for word in ("cells", "checkpoints"):
        assert "needs the scope values" in day.web.get(f"/?where={word}.a==1", headers=reader).text
    assert day.web.get("/", headers=day.signed_in("act")).status_code == 403


@pytest.mark.long
def test_nothing_is_inline_and_nothing_from_a_run_is_markup(day: Shop) -> None:
    """So the policy needs no exception."""
    shop.order(day.client, HOSTILE, HOSTILE)
    day.client.wait(HOSTILE)
    found = day.web.get("/runs", params={"id": HOSTILE}).headers["location"]
    assert HOSTILE in day.words(found)
    odd = [
        "/runs/<img src=x",
        "/?where=<img src=x",
        "/?after=no&top=9",
        "/runs/p-1?at=-1",
        "/workflows/no",
        "/?status=no",
    ]
    for path in (*PATHS, found, f"{found}/events?find=<img src=x", *odd):
        answer = day.web.get(path)
        assert answer.status_code < 500
        assert not re.search(r"<img src=x|<style| style=|<script>", answer.text)
        assert {*re.findall(r"-\w+ ([^;]*)", answer.headers["content-security-policy"])} == {
            "'none'",
            "'self'",
        }
    assert sum(map(len, render.load_assets().values())) < 75_000


@pytest.mark.long
def test_an_action_is_done_once_and_has_a_name(day: Shop) -> None:
    """In the run and in the audit log; a request cannot take the name of somebody else."""
    ann = day.signed_in("read,act", "ann")
    day.client.start("vote", id="v-3")
    for _ in range(2):
        day.web.post(
            "/v1/runs/v-3/signals/no", json={"id": "x", "payload": {}, "by": "mo"}, headers=ann
        )
    day.client.wait("v-3")
    assert [(each.by, each.what) for each in day.client.show("v-3").actions] == [
        ("ann for mo", "signal no")
    ]
    assert "(ann) from 127.0.0.1: 'POST /v1/runs/v-3/signals/no': ok" in day.member.log.read_text()


@pytest.mark.long
def test_an_update_is_sent_only_if_it_is_new_and_the_token_is_valid(day: Shop) -> None:
    """The page names the last one that it has."""
    reader = day.signed_in("read")

    def update(known: str) -> httpx.Response:
        headers = reader | {"x-raftoral-live": "1", console.KNOWN: known}
        return day.web.get("/approvals", headers=headers)

    assert "No approval is open" in update("").text
    until(lambda: update(update("").headers[console.KNOWN]).status_code == 204)
    known = update("").headers[console.KNOWN]
    day.client.revoke_token(reader["cookie"].partition("=")[2])
    assert update(known).status_code == 401


@pytest.mark.long
def test_a_list_can_be_followed(day: Shop) -> None:
    """The next page comes when a run fits. The stream ends with its token, also if nothing changes."""
    reader = Client(day.member.url, token=(token := day.client.create_token("read")))
    changes = reader.changes(where='id == "c-1" and status == "completed"')
    assert next(changes) == []
    day.client.start("count", 1, id="c-1")
    assert [each.id for each in next(changes)] == ["c-1"]
    day.client.revoke_token(token)
    with reader, pytest.raises(Unauthenticated):
        next(changes)


@pytest.mark.long
def test_a_schedule_has_its_last_seven_runs(day: Shop) -> None:
    """From all groups."""
    ids = day.client.backfill_schedule(
        "nightly", *(datetime(2020, 1, n, tzinfo=UTC) for n in (1, 12))
    )
    until(lambda: [each.id for each in day.client.schedules()[0].recent][:-1] == ids[-6:])
    assert "At 03:00 every day" in day.words("/schedules")


@pytest.mark.long
def test_a_schedule_shows_its_skipped_times(day: Shop) -> None:
    """Its first run stays live, and blocks the later times."""
    day.client.put_schedule("blocked", "vote", when="every 1s")
    until(lambda: day.client.schedule("blocked").left_out)
    day.client.pause_schedule("blocked")
    view = day.client.schedule("blocked")
    until(lambda: f"{view.left_out} skipped" in day.words("/schedules"))  # The page is cached.
    day.client.drop_schedule("blocked")
    day.client.terminate(view.current)
    day.client.delete(view.current)


@pytest.mark.long
def test_a_deploy_keeps_what_its_replays_found(day: Shop, tmp_path: Path) -> None:
    """Also when the version retires. The page then opens on the active version, and starts that."""
    file = tmp_path / "order.rwf"
    file.write_text(
        shop.ORDER.replace("version 1", "version 2").replace("  try {", "  sleep 1s\n  try {")
    )
    assert main(["deploy", str(file), "--node", day.member.url]) == 0
    day.client.set_version("order", 1, "active")
    page = day.web.get("/workflows/order?version=2", headers={"x-raftoral-fresh": "1"}).text
    assert "A run of version 1 starts" in page
    assert "Runs of version 1 by step" in day.web.get("/workflows/order").text
    assert re.search(r"live: 1 run .* o-7724: compatible", page)
    assert "+  sleep 1s" in page
    hidden = day.web.get("/workflows/order?version=2", headers=day.signed_in("read")).text
    assert re.search(r"live: 1 run .* o-7724: compatible", hidden)


@pytest.mark.long
@pytest.mark.parametrize("end", ["", "."])
def test_a_replay_that_diverges_says_what_the_page_lacks(day: Shop, end: str) -> None:
    """The reason is shown as a sentence, with its names as code."""

    async def read(method: str, *args: object, **_: object) -> object:
        view = getattr(day.client, method)(*args)
        problem = f"The recorded run ended here; this code would set `stage` next{end}"
        return replace(view, problem=problem) if method == "stops" else view

    async def rendered() -> str:
        common = {"base": "", "query": {}, "now": 0, "nodes": [], "live": True}
        reader = Caller("test", ("read", "values"))
        variables = await pages.run(read, "o-7712", {})
        return await render.render_page(
            "run", {**common, **variables, "reader": reader, "clock": None}
        )

    expected = "would set <code>stage</code> next. Some source lines and values cannot be shown."
    assert expected in asyncio.run(rendered())


@pytest.mark.long
def test_the_filter_explains_checkpoints(day: Shop) -> None:
    """`cells` is only the spelling of checkpoints in a filter."""
    assert "checkpoints.NAME is the searchable checkpoint NAME" in day.web.get("/").text
    for path in PATHS:
        assert not re.search(r"(?i)\b(cell|attribute)s?\b", day.words(path)), path


@pytest.mark.long
def test_a_deploy_needs_no_values_for_runs_that_have_ended(day: Shop) -> None:
    """They are only replayed for information."""
    code = day.client.definition(
        "order", next(each.version for each in day.client.definitions() if each.name == "order")
    )
    assert _preview(day.client, code)
    with Client(day.member.url, token=day.client.create_token("read,operate")) as pipeline:
        assert _preview(pipeline, code) is None


@pytest.mark.long
def test_the_verdict_says_who_may_still_die(day: Shop) -> None:
    """For one node and for three."""
    one = day.client.status()
    assert all(each.behind == [0] for each in one.groups)
    assert pages.verdict(one, set()).title == "Work stops if node 1 fails"
    nodes = [replace(one.nodes[0], id=n) for n in (1, 2, 3)]
    three = replace(one, nodes=nodes, groups=[replace(g, members=[1, 2, 3]) for g in one.groups])
    assert [pages.verdict(three, dead).title for dead in (set(), {1}, {1, 2})] == [
        "The cluster survives the loss of any one of its 3 live nodes",
        "Without node 1 the cluster keeps working",
        "Without node 1 and node 2 everything stops",
    ]
    lagging = replace(three, warnings=[WarningView("no_spare", "warning", "node 3 lags")])
    assert pages.verdict(lagging, set()).title == "The cluster has no spare node"


@pytest.mark.long
def test_a_mounted_console_of_an_encrypted_cluster(tmp_path: Path) -> None:
    """Links and the cookie stay under its path, other origins get nothing, and a lost replay process is replaced."""
    main(["keys", "create", keys := str(tmp_path / "keys.json")])

    async def story() -> None:
        app = Starlette()
        async with (
            Node(
                Registry(activities=[shop.echo]),
                data=":memory:",
                listen="127.0.0.1:0",
                encryption=keys,
            ) as node,
            httpx.AsyncClient(
                transport=httpx.ASGITransport(app), base_url="https://shop.test"
            ) as web,
        ):
            app.mount("/ops", node.asgi())
            await node.deploy(shop.MORE)
            await node.run("count", 7, id="c")
            assert (await web.post("/ops/session", json={"token": "no"})).status_code == 401
            assert "Sign in" in (await web.get("/ops/runs/c")).text
            signed = await web.post("/ops/session", json={"token": await node.create_token("all")})
            assert "Path=/ops; SameSite=strict; Secure" in signed.headers["set-cookie"]
            page = (await web.get("/ops/runs/c")).text
            assert "<dt>total</dt><dd>21</dd>" in page
            assert not re.search(r'="/(?!ops[/"])', page)
            assert (
                await web.get("/ops/v1/runs", headers={"sec-fetch-site": "same-site"})
            ).status_code == 401
            process = node._engine.services.replays._process._process
            process.kill()
            process.wait()
            assert (await node.stops("c")).events == 9

    asyncio.run(story())


@pytest.mark.long
def test_parts_are_shown_as_text_to_those_who_may_read_values() -> None:
    """The page of a run has the parts up to its stop, and never as markup."""

    @activity("read")
    async def read() -> None:
        await remember("page-ann", lambda: {"title": HOSTILE})
        await remember("summary", lambda: "espresso")

    async def story() -> None:
        async with (
            Node(
                Registry(activities=[read]), data=":memory:", listen="127.0.0.1:0", groups=1
            ) as node,
            httpx.AsyncClient(
                transport=httpx.ASGITransport(node.asgi()), base_url="https://shop.test"
            ) as web,
        ):
            await node.deploy(
                "activity read() idempotent\nworkflow reading version 1 () { compute read() }"
            )
            await node.run("reading", id="r")
            await web.post("/session", json={"token": await node.create_token("all")})
            page = (await web.get("/runs/r")).text
            assert "<dt>compute#0: summary</dt><dd>&#34;espresso&#34;</dd>" in page
            assert "page-ann" in page
            assert "<img src=x" not in page
            assert "espresso" not in (await web.get("/runs/r?at=2")).text
            await web.post("/session", json={"token": await node.create_token("read")})
            for path in ("/runs/r", "/runs/r?at=2", "/v1/runs/r/stops"):
                response = (await web.get(path)).raise_for_status()
                assert not re.search("espresso|page-ann", response.text)

    asyncio.run(story())


def test_silent_nodes_are_no_good_news() -> None:
    """Only an owner knows that its runs wait."""
    assert headline(AttentionView([])) == "Nothing needs attention"
    assert headline(AttentionView([], silent=[1, 2])).startswith("No response from node 1, 2")


@pytest.mark.long
def test_a_fan_out_shows_its_progress_by_every_path(
    day: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """Also to a token without the scope values. A run without one has no such section."""
    counts = {"path": "number", "total": 4, "done": 2, "failed": 0, "running": 2, "cancelled": 0}
    reader = day.signed_in("read")
    assert day.web.get("/v1/runs/f-1", headers=reader).json()["progress"] == [counts]
    assert [*map(asdict, day.client.show("f-1").progress)] == [counts]
    assert "Progress number 2 of 4 done, 0 failed, 2 running" in day.words("/runs/f-1")
    assert '<progress max="4" value="2"' in day.web.get("/runs/f-1", headers=reader).text
    assert 'id="progress" data-live hidden' in day.web.get("/runs/v-1").text
    assert main(["show", "f-1", "--node", day.member.url]) == 0
    assert re.search("progress +number: 2 of 4 done, 0 failed, 2 running", capsys.readouterr().out)


def _numbers(page: httpx.Response) -> list[int]:
    """Return the numbers of the events in a table."""
    assert page.status_code == 200
    return [*map(int, re.findall(r'<tr><td class="num">(?:<a [^>]*>)?(\d+)', page.text))]


@pytest.mark.long
def test_events_are_paged_and_filtered(day: Shop) -> None:
    """Across the pages in which the node reads a history, at the end of a live run, and in an earlier generation."""
    day.client.run("count", 520, id="paged")
    numbers, links = [], ["?find=ECHO+activityended"]
    while links:
        page = day.web.get(f"/runs/paged/events{html.unescape(links[0])}")
        numbers += _numbers(page)
        links = re.findall(r'href="([^"]*)">Next<', page.text)
    assert numbers == [*range(1, 521)]
    assert _numbers(day.web.get("/runs/paged/events?find=[510]")) == [511]
    day.client.start("vote", id="again")
    day.client.terminate("again", reason="a mistake")
    day.client.retry("again")
    assert "a mistake" in day.words("/runs/again/events?generation=0")
    assert "a mistake" not in day.words("/runs/again/events")
    assert _numbers(day.web.get("/runs/again/events?after=99")) == []
    assert day.web.get("/runs/again/events?generation=2").status_code == 400


@pytest.mark.long
def test_a_reader_cannot_find_events_by_their_values(day: Shop) -> None:
    """Only by what the table shows to that reader."""
    path, reader = "/runs/o-7719/events?find=", day.signed_in("read")
    assert _numbers(day.web.get(f"{path}gateway"))
    assert not _numbers(day.web.get(f"{path}gateway", headers=reader))
    assert _numbers(day.web.get(f"{path}payments.charge+failed", headers=reader))


@pytest.mark.long
def test_a_failure_in_a_helper_has_its_own_place_and_line(day: Shop) -> None:
    """Each call of the helper has its own shape. Its source needs the scope `operate`."""
    day.client.start("checkout", {"customer": {"name": "n"}, "cents": -1}, id="declined")
    assert day.client.wait("declined", 60).status == "failed"
    replay = day.client.stops("declined")
    (stop,), line = replay.stops, market.post.__code__.co_firstlineno + 2
    assert [*stop.steps.values()] == [[2, 0, 0], *[[1, 0, 0]] * 3, [0, 1, 0]]
    shapes = [replay.workflow.picture.count(f'"n step" data-at="{each}"') for each in stop.steps]
    assert shapes == [1, 1, 1, 2, 1]  # The lane of `fraud` has the place of its `Parallel`.
    assert stop.branches[-1].place == [*stop.steps][-1]
    support = day.signed_in("read,values,act")
    assert f"market.py, line {line}" in day.web.get("/runs/declined", headers=support).text
    for path in (
        "/runs/declined",
        "/workflows/checkout",
        "/v1/runs/declined/stops",
        "/v1/definitions/checkout/1/description",
    ):
        assert "a-secret-constant" in day.web.get(path).text
        assert "a-secret-constant" not in day.web.get(path, headers=support).raise_for_status().text


@pytest.mark.release
def test_a_run_that_an_amendment_left_behind_shows_its_own_code(day: Shop) -> None:
    """Its history replays there, and later runs show the new code."""
    source = "workflow amended version 1 () {{ signal go()\n checkpoint {} = 1\n await go }}"
    day.client.deploy(source.format("former"))
    day.client.start("amended", id="left")
    until(lambda: day.client.show("left").events > 1)
    old = day.client.definition("amended", 1)
    day.client.amend(compiled(source.format("latter"))[0], old.meaning_hash)
    day.client.start("amended", id="later")
    for run, own, other in (("later", "latter", "former"), ("left", "former", "latter")):
        assert f"checkpoint {own}" in (words := day.words(f"/runs/{run}"))
        assert other not in words
        assert not day.client.stops(run).problem

"""The public methods behave the same on a node, through a client and in a second worker process."""

from __future__ import annotations

import enum
import math
import uuid
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import MappingProxyType

import httpx2
import pytest

from raftoral import Client, Interceptor, Money, Queue, errors
from raftoral.codec import unpack
from raftoral.interface.operations import OPERATIONS
from raftoral.interface.operations.start_batches import StartMany
from raftoral.runtime.handlers import Handlers
from tests.api.paths import PATHS, Parcel, keep, label, lease, member, mirror, paths, send

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """The data folder."""
    return tmp_path_factory.mktemp("paths")


@pytest.fixture(scope="module")
def callers(data):
    """All three callers."""
    with paths(data) as found:
        yield found


@pytest.fixture(params=PATHS)
def api(request, callers):
    """Each of them."""
    return callers[request.param]


@pytest.fixture
def new():
    """An id that no run has."""
    return uuid.uuid4().hex


@pytest.mark.long
def test_each_operation_has_a_handler(callers):
    """The type checker compares their types. A server takes a batch apart."""
    assert {*Handlers(callers["node"].node._engine).table} == {*OPERATIONS} - {StartMany}


# ------------------------------------------------------------------ arguments and results
@pytest.mark.sampled
@pytest.mark.parametrize(
    "value",
    [Decimal("19.90"), Money(Decimal("2.50"), "EUR"), NOON, timedelta(hours=1), b"\xff", 7, "é &+"],
    ids=repr,
)
def test_a_run_is_found_by_any_value(api, new, value):
    """And not by the string that stands for it in JSON."""
    assert api.run(keep, value, id=new) == value
    assert new in [run.id for run in api.list(attributes={"kept": value})]
    assert new not in [run.id for run in api.list(attributes={"kept": f"{value} "[:-1] + "0"})]


@pytest.mark.sampled
def test_one_value_is_an_input(api):
    """An object is the only argument, or its fields are the arguments; a mapping always names them."""
    assert api.start_run(send, Parcel("a")).result() == "a"
    assert api.start_run("send", Parcel("b")).result() == "b"
    assert api.start_run(label, Parcel("c")).result() == "c"
    assert api.start_run("text", Parcel("d")).result() == "d"
    assert api.start_run("text", "e").result() == "e"
    assert api.start_run(mirror, 0).result() == 0
    assert api.start_run(mirror, {2, 1}).result() == {1, 2}
    assert api.start_run(mirror, MappingProxyType({"value": 3})).result() == 3
    with pytest.raises(errors.InvalidInput, match="valeu"):
        api.start_run(keep, {"valeu": 1})


def test_what_is_stored_as_a_string_is_one(api):
    """A UUID as an id, and members of enums."""
    kinds = enum.Enum("kinds", {"flow": "mirror", "done": "completed"})
    run_id = uuid.uuid4()
    assert api.start(kinds.flow, 1, id=run_id).id == str(run_id)
    assert api.wait(run_id, math.inf).result == 1
    assert api.list(kinds.done, kinds.flow, 1)[0].id == str(run_id)


def test_generated_ids_have_one_form(api, new):
    """They say what a run is, and are too long to collide."""
    name, _, unique = api.start("mirror", 1).id.partition("-")
    assert (name, len(unique)) == ("mirror", 32)
    api.run("mirror", 1, id=new)
    assert api.fork(new, 1).id.startswith(f"{new}-fork-")


def test_the_deepest_value_comes_back_by_every_call(api, new):
    """The limit counts the value, not the response around it."""
    value = 1
    for _ in range(62):
        value = [value]
    assert api.run(mirror, value, id=new) == value
    assert api.list(name="mirror", limit=1)[0].result == value
    assert [view.result for view in api.watch(new)] == [value]
    assert [e for steps in api.follow(new) for e in steps.events] == api.history(new).events


@pytest.mark.sampled
def test_a_handle_follows_its_run(api):
    """The last batch says where the history ends, also if there was nothing to follow."""
    run = api.start("idle")
    seen = run.watch()
    assert next(seen).status == "running"
    assert api.wait(run.id, -1).status == "running"
    with pytest.raises(TimeoutError):
        run.result(0)
    run.signal("go", NOON)
    assert [view.result for view in seen][-1] == NOON
    count = len(run.history().events)
    for *_, last in (run.follow(), api.follow(run.id, position=count)):
        assert (last.position + len(last.events), last.complete) == (count, True)


@pytest.mark.long
def test_a_schema_keeps_its_floats(api, callers):
    """It crosses as JSON, which keeps the order of its fields."""
    schemas = api.describe("label").schemas
    assert repr(schemas) == repr(callers["node"].describe("label").schemas)
    assert "0.1" in repr(schemas)


def test_an_error_keeps_its_fields(api):
    """Whatever its name looks like."""
    with pytest.raises(errors.UpdateRefused) as raised:
        api.start("seat").update("choose", "HTTP: 409")
    error = raised.value
    assert (error.name, error.message, error.details) == ("HTTP: 409", "taken", {"row": 7})


def circular():
    """Return a list that contains itself."""
    items = []
    items.append(items)
    return items


BAD = [
    ("id", lambda api: api.start("idle", id="")),
    ("id", lambda api: api.start("idle", id=42)),
    ("id", lambda api: api.start("idle", id="a/b")),
    ("id", lambda api: api.signal("r", "go", id="")),
    ("id", lambda api: api.watch(None)),
    ("workflow", lambda api: api.start(print)),
    ("version", lambda api: api.start("idle", version="1")),
    ("policy", lambda api: api.start("idle", policy="sometimes")),
    ("request", lambda api: api.pause("r", request="")),
    ("input", lambda api: api.start_run("mirror", [object()])),
    ("input", lambda api: api.start_run("mirror", circular())),
    ("priority", lambda api: api.start_run("idle", queue="q", priority=0)),
    ("timeout", lambda api: api.run("idle", timeout="soon")),
    ("timeout", lambda api: api.wait("r", math.nan)),
    ("run_id", lambda api: api.query("..", "q")),
    ("signal", lambda api: api.signal("r", "a/b")),
    ("payload", lambda api: api.update("r", "u", print)),
    ("reason", lambda api: api.cancel("r", reason="\ud800")),
    ("new_id", lambda api: api.fork("r", 1, new_id="")),
    ("position", lambda api: api.follow("r", position=-1)),
    ("local", lambda api: api.show("r", local="no")),
    ("status", lambda api: api.list("done")),
    ("limit", lambda api: api.list(limit=0)),
    ("attributes", lambda api: api.list(attributes=["kept"])),
    ("started_after", lambda api: api.list(started_after=NOON.replace(tzinfo=None))),
    ("where", lambda api: api.count(where="x" * 100_000)),
    ("by", lambda api: api.count("colour")),
    ("error", lambda api: api.fail_callback("t", "declined")),
    ("overlap", lambda api: api.put_schedule("s", "idle", when="@daily", overlap="never")),
    ("catch_up", lambda api: api.put_schedule("s", "idle", when="@daily", catch_up=60)),
    ("what", lambda api: api.deploy(b"workflow")),
    ("definitions", lambda api: api.missing(["idle"])),
    ("version", lambda api: api.set_version("idle", 2**32, "active")),
    ("start", lambda api: api.backfill_schedule("s", NOON.replace(year=1), NOON)),
    ("reason", lambda api: api.pause_schedule("s", reason="x" * 2_001)),
    ("digest", lambda api: api.add_token("rft_1", "read")),
    ("name", lambda api: api.create_token("read", name="a\nb")),
    ("expires", lambda api: api.create_token("read", expires="0s")),
    ("serial", lambda api: api.revoke_certificate("node.crt")),
    ("state", lambda api: api.set_version("idle", 1, "off")),
    ("name", lambda api: api.set_queue(Queue(name="emails"))),
    ("scopes", lambda api: api.create_token("root")),
    ("node", lambda api: api.remove_node(None)),
]


def test_a_bad_argument_is_named(api):
    """On every path, with the name that the method has for it."""
    for name, call in BAD:
        with pytest.raises(errors.InvalidInput, match=rf"^{name}\b"):
            call(api)


def test_what_only_a_node_can_check_is_named_too(api):
    """Calendars and time zones are those of the node; a time before 1970 finds no run."""
    for name, given in ("when", {"when": "often"}), ("zone", {"when": "@daily", "zone": "Mars"}):
        with pytest.raises(errors.InvalidInput, match=rf"^{name}\b"):
            api.put_schedule("s", "idle", **given)
    assert api.list(started_before=NOON.replace(year=1)) == []


def test_nothing_is_sent_with_a_bad_argument():
    """Not even a request that only reads."""
    with Client(
        transport=httpx2.MockTransport(lambda request: pytest.fail(request.url.path))
    ) as api:
        for _, call in BAD:
            with pytest.raises(errors.InvalidInput):
                call(api)


def test_a_request_has_no_field_that_is_at_its_default():
    """During a rolling upgrade, a node rejects a field that it does not know yet."""
    sent = []

    def respond(request):
        sent.append((request.url.path, unpack(request.content)))
        return httpx2.Response(200, json={"ok": True})

    with Client(transport=httpx2.MockTransport(respond)) as api:
        api.pause("r", request="q")
        api.set_queue(
            "q", concurrency=0, rate=None, per="1s", per_key=None, fair=False, request="q"
        )
    assert sent[0] == ("/v1/runs/r/pause", {"request": "q"})
    assert sent[1][1]["concurrency"] == 0


# ------------------------------------------------------------------ options and parameters
@pytest.mark.sampled
@pytest.mark.parametrize("flow", [lease, "lease"], ids=["code", "name"])
def test_an_option_that_shadows_a_parameter_is_refused(api, new, flow):
    """The parameter can be passed by position."""
    for option, value in ("timeout", 90), ("id", new), ("version", 1):
        with pytest.raises(
            errors.UsageError, match=f"parameter `{option}` of workflow lease.*start_run"
        ):
            api.run(flow, room="12", **{option: value})
    assert api.run(flow, "12", 90, timeout=40) == ["12", 90, "none", 0]
    assert api.start_run(flow, {"room": "1", "id": "x"}, id=f"{new}-2").result()[2] == "x"


def test_such_a_refusal_comes_before_the_start(api, new):
    """Also for a workflow in the language."""
    with pytest.raises(errors.UsageError, match="parameter `request`"):
        api.start("text", "a", id=new, request="once")
    with pytest.raises(errors.UnknownRun):
        api.show(new)


def test_a_token_that_may_only_act_starts_runs(callers, new):
    """It cannot read the parameters of a workflow."""
    with Client(callers["node"].url, token=callers["node"].create_token("act")) as client:
        assert client.start("mirror", 1, id=new).id == new


# ------------------------------------------------------------------ workers


@pytest.mark.release
def test_interceptors_see_each_call_once(tmp_path):
    """In the worker that makes it, or on the node if it comes from outside, whatever its headers say."""

    class Recording(Interceptor):
        def __init__(self):
            self.seen = []

        @contextmanager
        def send(self, message):
            self.seen.append(message.run)
            yield

    here, there = Recording(), Recording()
    with (
        member(tmp_path, [mirror], interceptors=[here]) as node,
        member(tmp_path, [mirror], interceptors=[there]) as worker,
    ):
        own = worker.start(mirror, 1).id
        headers = {
            "authorization": f"Bearer {node.create_token('act')}",
            "raftoral-intercepted": "1",
        }
        with httpx2.Client(trust_env=False, headers=headers) as http:
            outside = http.post(f"{node.url}/v1/runs", json={"name": "mirror", "input": [1]})
    assert (here.seen, there.seen) == ([outside.json()["id"]], [own])

"""`start_many` does for each start what a single call would, by every path."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import threading
import uuid
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal

import httpx2
import pytest

from raftoral import (
    AsyncClient,
    Client,
    Interceptor,
    NewRun,
    Queue,
    Registry,
    activity,
    errors,
)
from raftoral.cli import main
from raftoral.codec import unpack_message
from raftoral.interface import many_starts
from raftoral.interface.operations import start_batches
from raftoral.registry.loader import Loader
from raftoral.registry.offers import Offer
from raftoral.registry.start_order import subjects_of
from tests.api.paths import PATHS, Parcel, idle, label, member, mirror, paths, send
from tests.virtual import run as run_virtual

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def callers(tmp_path_factory):
    """All three callers."""
    with paths(tmp_path_factory.mktemp("many")) as found:
        yield found


@pytest.fixture(params=PATHS)
def api(request, callers):
    """Each of them."""
    return callers[request.param]


@pytest.fixture
def new():
    """A prefix that no id has."""
    return uuid.uuid4().hex


def cases(prefix):
    """Return the arguments of starts that succeed, and of one for each kind of refusal."""
    return [
        (workflow, given, {"id": f"{prefix}-{name}", **options})
        for name, workflow, given, options in [
            ("exact", mirror, [{"price": Decimal("0.10"), "raw": b"\xff"}], {}),
            ("müller", send, Parcel("p"), {"labels": {"tenant": "acme"}}),
            ("müller", send, Parcel("p"), {}),
            ("müller", send, Parcel("other"), {}),
            ("müller", send, Parcel("p"), {"policy": "reject"}),
            ("queued", label, ["a"], {"queue": Queue("many", per_key=1), "key": 7}),
            ("large", mirror, ["x" * 300_000], {}),
            ("rwf", "text", {"sku": "a"}, {"delay": "1ms", "cancel_after": "1h"}),
            ("type", label, [7], {}),
            ("object", mirror, [object()], {}),
            ("unknown", "absent", None, {}),
            ("a/b", mirror, [1], {}),
            ("times", mirror, [1], {"delay": "1h", "start_at": "2030-01-01T00:00Z"}),
        ]
    ]


def test_each_start_ends_as_if_it_came_alone(api, new):
    """With the same result, or the same class and text of its refusal."""

    def outcome(run_id, error, prefix):
        if error is None:
            return api.wait(run_id, 20).result, api.show(run_id).labels
        return type(error), str(error).replace(prefix, "")

    alone = []
    for workflow, given, options in cases(f"{new}a"):
        try:
            alone.append(outcome(api.start_run(workflow, given, **options).id, None, ""))
        except errors.RaftoralError as error:
            alone.append(outcome("", error, f"{new}a"))
    runs = [NewRun(workflow, given, **options) for workflow, given, options in cases(f"{new}b")]
    refusals = {}
    assert api.start_many(runs, on_refusal=refusals.__setitem__) == 6
    assert [outcome(each.id, refusals.get(each), f"{new}b") for each in runs] == alone


def test_a_repeated_call_starts_only_what_is_missing(api, new, monkeypatch):
    """The generator fails once, reuses one object, is read in this thread, and is at most one batch ahead."""
    monkeypatch.setattr(many_starts, "BATCH_STARTS_MAX", 4)
    thread, where = threading.current_thread(), f'labels.call == "{new}"'

    def runs(fails_at):
        row = {"value": []}
        for number in range(10):
            assert threading.current_thread() is thread
            assert len(api.list(where=where)) >= number - number % 4
            if number == fails_at:
                raise ConnectionError
            row["value"][:] = [number]
            yield NewRun(mirror, row, id=f"{new}-{number}", labels={"call": new})

    with pytest.raises(ConnectionError):
        api.start_many(runs(6))
    assert len(api.list(where=where)) == 6
    assert api.start_many(runs(None)) == 10
    assert sorted(api.wait(each.id).result for each in api.list(where=where)) == [
        [n] for n in range(10)
    ]


def test_without_a_callback_the_first_refusal_is_raised_after_the_others_have_started(api, new):
    """A start without an id is refused, since its repetition could not be recognized."""
    runs = [NewRun(mirror, [1], id=None), NewRun("absent", id=new), NewRun(mirror, [2], id=new)]
    with pytest.raises(errors.InvalidInput, match=r"(?s)needs an `id`.*refused: 2; accepted: 1"):
        api.start_many(runs)
    assert api.handle(mirror, new).result(20) == 2
    assert api.start_many([]) == 0
    for wrong in (mirror, [[1]]):
        with pytest.raises(errors.InvalidInput, match="iterable of `NewRun`"):
            api.start_many(wrong)


def test_async_callers_read_async_iterables(callers, new):
    """A blocking one says that it cannot."""

    async def runs():
        for number in range(3):
            yield NewRun(mirror, [number], id=f"{new}-{number}")

    async def start():
        async with AsyncClient(callers["worker"].url) as client:
            others = callers["node"].node, callers["worker"].node
            return [await each.start_many(runs()) for each in (client, *others)]

    assert asyncio.run(start()) == [3, 3, 3]
    with pytest.raises(errors.InvalidInput, match="async iterable"):
        callers["client"].start_many(runs())


def test_each_start_has_its_own_grant_and_audit_line(callers, new, caplog):
    """A token without any start is refused before its request is read."""
    node = callers["node"]
    runs = [NewRun(mirror, [1], id=new), NewRun(idle, id=f"{new}-idle")]
    refusals = {}
    narrow, reader = node.create_token("start:mirror"), node.create_token("read")
    with Client(node.url, token=narrow) as client, caplog.at_level(logging.INFO, "raftoral.audit"):
        assert client.start_many(runs, on_refusal=refusals.__setitem__) == 1
    assert [*refusals] == runs[1:]
    assert "just start:idle" in str(refusals[runs[1]])
    assert {(each.what, each.outcome) for each in caplog.records} == {
        (f"POST /v1/runs ({new})", "ok"),
        ("POST /v1/runs (needs start:idle)", "forbidden"),
    }
    with (
        Client(node.url, token=reader) as client,
        pytest.raises(errors.Forbidden, match="scope act"),
    ):
        client.start_many(runs, on_refusal=refusals.__setitem__)
    with pytest.raises(errors.UsageError, match="name some of the scopes"):
        node.create_token("start_many")


def test_json_has_a_result_for_each_start(callers, new):
    """Only a malformed batch is refused as a whole."""
    node = callers["node"]
    headers = {"authorization": f"Bearer {node.create_token('act')}"}
    good = {"name": "mirror", "input": [1], "id": new}
    starts = [
        good,
        {"name": "mirror"},
        good | {"wait_ms": 5},
        good | {"colour": 1},
        good | {"id": [1]},
    ]
    with httpx2.Client(trust_env=False, headers=headers, base_url=node.url) as http:
        first, *others = http.post("/v1/starts", json={"starts": starts}).json()["results"]
        assert first == {"id": new, "error": None}
        assert [each["error"]["code"] for each in others] == ["invalid_input"] * 4
        for wrong in ([good] * 1_001, [1], good):
            assert http.post("/v1/starts", json={"starts": wrong}).status_code == 400


def test_interceptors_wrap_each_start_once_in_the_callers_process(tmp_path):
    """Each has its own context and sees its own error, and one that raises refuses only its start."""
    current = ContextVar("current", default="")

    class Recording(Interceptor):
        def __init__(self):
            self.seen = {}

        @contextmanager
        def send(self, message):
            if message.run.endswith("vetoed"):
                raise PermissionError
            assert not current.get()
            token = current.set(message.run)
            try:
                yield
                self.seen[current.get()] = None
            except errors.UsageError as error:
                self.seen[current.get()] = type(error)
                raise
            finally:
                current.reset(token)

    here, there = Recording(), Recording()
    with (
        member(tmp_path, [label], interceptors=[here]) as node,
        member(tmp_path, [label], interceptors=[there]) as worker,
    ):
        for caller, interceptor, name in (node, here, "n"), (worker, there, "w"):
            inputs = {"good": "a", "vetoed": "a", "bad": 7}
            runs = [NewRun(label, [given], id=f"{name}-{each}") for each, given in inputs.items()]
            refusals = {}
            assert caller.start_many(runs, on_refusal=refusals.__setitem__) == 1
            assert [*map(type, refusals.values())] == [PermissionError, errors.InvalidInput]
            assert interceptor.seen == {f"{name}-good": None, f"{name}-bad": errors.InvalidInput}
        assert {each.id for each in node.list()} == {"n-good", "w-good"}
    assert len(here.seen) == 2


def test_a_client_resends_a_batch_unchanged_and_falls_back_for_a_node_of_the_last_release():
    """The request ids stay, so that the policy `reject` does not refuse a start for its own run."""
    sent = []
    unavailable = {"error": {"code": "unavailable", "message": "no leader"}}
    unknown = {
        "error": {
            "code": "not_found",
            "message": "this path does not exist; /openapi.json lists all paths",
        }
    }
    responses = [(503, unavailable), (404, unknown), (200, {"id": "a"}), (200, {"id": "b"})]

    def respond(request):
        sent.append((request.url.path, unpack_message(request.content)))
        status, body = responses.pop(0)
        return httpx2.Response(status, json=body)

    with Client("http://127.0.0.1:1", transport=httpx2.MockTransport(respond)) as client:
        assert client.start_many(NewRun("w", id=each, policy="reject") for each in "ab") == 2
    first, again, *singles = sent
    assert first == again
    assert singles == [("/v1/runs", each) for each in first[1]["starts"]]


def test_starts_that_share_an_id_or_a_key_keep_their_order():
    """Others overtake them. An outage ends the batch, so that no start passes one that may be missing."""
    starts = [
        ("a", "q", "k"),
        ("b", "q", "k"),
        ("b", None, ""),
        ("c", "q", "other"),
        ("d", "q", ""),
    ]
    ended = []

    async def start(each):
        await asyncio.sleep(10 - starts.index(each))
        ended.append(starts.index(each))

    async def fail(each):
        ended.append(each)
        await asyncio.sleep(1)
        raise errors.Unavailable("down")

    def subjects(each):
        return subjects_of(Loader(Registry()), each[0], "w", *each[1:], "")

    run_virtual(start_batches.start_each(starts, subjects, start))
    assert ended == [4, 3, 0, 1, 2]
    ended.clear()
    with pytest.raises(errors.Unavailable):
        run_virtual(start_batches.start_each(starts[:3], subjects, fail))
    assert ended == starts[:1]


POSTED = []
serial = Queue("serial", concurrency=1)


@activity(task=True, queue=Queue("accounts", per_key=1), key="account", idempotent=True)
async def post(account: str, number: int) -> None:
    """Have the key in a parameter."""
    POSTED.append(number)


@activity(task=True, queue=serial, idempotent=True)
async def append(account: str, number: int) -> None:
    """Run one at a time."""
    POSTED.append(number)


@activity(task=True, idempotent=True)
async def note(account: str, number: int) -> None:
    """Have no queue."""
    POSTED.append(number)


def test_a_declared_key_or_a_queue_of_one_keeps_the_order_by_every_path(tmp_path):
    """The caller of the command has no code."""
    activities, numbers = [post, append, note], range(12)
    with (
        member(tmp_path / "data", [], activities=activities) as node,
        member(tmp_path / "data", [], activities=activities) as worker,
    ):

        def command(runs):
            lines = [json.dumps({"id": each.id, "input": each.input}) for each in runs]
            (file := tmp_path / "starts.jsonl").write_text("\n".join(lines))
            assert main(["start-many", post.name, str(file), "--node", worker.url]) == 0

        for case, (start, task, queue) in enumerate(
            [
                (node.start_many, post.task, None),
                (worker.start_many, post.task, None),
                (command, post.task, None),
                (node.start_many, append.task, None),
                (node.start_many, note.task, "serial"),
                (worker.start_many, note.task, Queue("new", concurrency=1)),
            ]
        ):
            POSTED.clear()
            start([NewRun(task, ["a", n], id=f"{case}-{n}", queue=queue) for n in numbers])
            for number in numbers:
                node.wait(f"{case}-{number}", 20)
            assert [*numbers] == POSTED, case


def test_a_node_without_a_tasks_code_orders_it_by_the_offers_of_others():
    """A task without a queue shares nothing."""
    loader = Loader(Registry())
    loader.offers.by_name = {each.name: (Offer.of(each),) for each in (post, note)}
    assert subjects_of(loader, "a", post.name, None, "", "") == ["a", ("accounts",)]
    assert subjects_of(loader, "a", note.name, None, "", "") == ["a"]


def test_a_single_start_passes_a_batch_whose_starts_wait(callers, new, monkeypatch):
    """A batch takes only a part of the lane."""
    node, entered, released = callers["node"], threading.Event(), threading.Event()
    requests, waiting = node.node._engine.services.requests, []
    start = requests.start

    async def held(*args, run_id, **options):
        if run_id != new:
            waiting.append(run_id)
            entered.set()
            while not released.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            return run_id
        return await start(*args, run_id=run_id, **options)

    monkeypatch.setattr(requests, "start", held)
    runs = [NewRun(mirror, [n], id=f"{new}-{n}") for n in range(300)]
    thread = threading.Thread(target=callers["worker"].start_many, args=[runs])
    thread.start()
    try:
        assert entered.wait(20)
        assert callers["client"].run(mirror, 1, id=new, timeout=20) == 1
        assert len(waiting) <= start_batches.AT_ONCE
    finally:
        released.set()
        thread.join()
    assert len(waiting) == 300


# ------------------------------------------------------------------ the command
def test_the_command_reports_each_bad_line_and_can_be_repeated(
    callers, new, tmp_path, capsys, monkeypatch
):
    """It reads what Windows writes, from a file or from standard input."""
    lines = [
        f'\ufeff{{"id": "{new}-1", "input": {{"sku": "é\u2028"}}}}'.encode(),
        b"",
        b'{"id": "x", "sku": "a"}',
        b'{"input": ["a"]}',
        b'{"id": "x", "input": ["\xe9"]}',
        b'{"id": "x", "input": {"sku": "a", "colour": 1}}',
        f'{{"id": "{new}-2", "input": ["b"], "labels": {{"a": "b"}}}}'.encode(),
        b'{"id": "cut',
    ]
    (file := tmp_path / "starts.jsonl").write_bytes(b"\r\n".join(lines))
    command = ["start-many", "label", "--node", callers["worker"].url]
    assert main([*command, str(file)]) == 1
    printed = capsys.readouterr()
    assert printed.out == "started or joined: 2; refused: 5\n"
    assert "line 3: unknown key 'sku'" in printed.err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(file.read_bytes())))
    assert main([*command, "-", "--json"]) == 1
    *refusals, counts = map(json.loads, capsys.readouterr().out.splitlines())
    assert sorted(each["line"] for each in refusals) == [3, 4, 5, 6, 8]
    assert counts == {"accepted": 2, "refused": 5}
    assert callers["node"].handle(label, f"{new}-1").result(20) == "é\u2028"


@pytest.mark.parametrize(
    "data", [b"id,sku\n", b'[\n{"id": "a"}\n]', '{"id": "a"}'.encode("utf-16")]
)
def test_the_command_refuses_a_file_of_another_format(callers, tmp_path, capsys, data):
    """By its first line."""
    (file := tmp_path / "starts").write_bytes(data)
    assert main(["start-many", "label", str(file), "--node", callers["worker"].url]) == 2
    assert "Nothing was started" in capsys.readouterr().err

"""`versions preview`: what a version would have decided in the finished runs."""

import json
import re
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from io import StringIO
from pathlib import Path

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    Update,
    activity,
    durable,
)
from raftoral.cli import main
from raftoral.runtime.history.rhx import write_rhx
from raftoral.testing import World
from raftoral.testing.preview import FinishedRun, preview

PERMIT = """activity pay.bill(amount: money) -> string
activity mail.send(text: string) -> string

workflow permit version 1 (area: int, charity: bool) -> string {
  signal paid()
  let rate = 10.00EUR
  let fee = rate * area
  compute bill = pay.bill(amount: fee)
  await paid timeout 30d else { return "lapsed" }
  return bill
}
"""
SECOND = PERMIT.replace("version 1", "version 2")
HALVED = SECOND.replace("= 10.00EUR", "= if charity then 5.00EUR else 10.00EUR")
BILLED = []


@pytest.fixture(scope="module")
def cluster():
    """A node with four finished runs, of which the second and the fourth are charities."""
    registry = Registry()

    @registry.activity("pay.bill")
    def bill(amount):
        BILLED.append(amount)
        return "billed"

    registry.activity("mail.send")(lambda text: text)
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", trust="user"
    ) as node:
        node.deploy(PERMIT)
        for number in range(1, 5):
            node.start_run("permit", [10 * number, number % 2 == 0], id=f"p-{number}")
            node.signal(f"p-{number}", "paid")
            node.wait(f"p-{number}")
        yield node


@pytest.fixture
def command(cluster, tmp_path, monkeypatch, capsys):
    """Return a function that writes ``permit.rwf``, runs a command, and returns its exit code and output."""
    monkeypatch.setenv("RAFTORAL_NODE", cluster.node.url)
    monkeypatch.chdir(tmp_path)

    def run(text, *arguments, stdin=""):
        Path("permit.rwf").write_text(text)
        monkeypatch.setattr("sys.stdin", StringIO(stdin))
        code = main([*arguments])
        return code, re.sub(r"since [\d-]+", "since ...", "".join(capsys.readouterr()))

    return run


@pytest.mark.long
def test_the_guides_example(command):
    guide = (Path(__file__).parents[2] / "docs/ship/versions.md").read_text()
    code, output = command(HALVED, "versions", "preview", "permit.rwf")
    assert f"$ raftoral versions preview permit.rwf\n{output}```" in guide
    assert (code, len(BILLED)) == (0, 4)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "counts", "finding"),
    [
        ("rate * area", "area * rate", "4 are the same", ""),
        ("30d", "29d", "4 differ", "permit.rwf:9 paid#0 time limit: 4 of 4\n      p-4  30d -> 29d"),
        ("(amount: fee)", "(amount: fee) timeout 1s", "4 differ", "bill timeout: 4 of 4"),
        ("return bill", 'return "ok"', "4 differ", "result: 4 of 4\n      p-4  'billed' -> 'ok'"),
        ("rate * area", "rate * (area // (area - 20))", "1 would park", "WOULD PARK, 1 of 4"),
        (
            "  return bill",
            '  if charity { compute thanks = mail.send("thanks") }\n  return bill',
            "2 are the same, 2 cannot be judged",
            "permit.rwf:10: the history has no result for thanks",
        ),
        ("area: int,", "area: int, zone: string,", "4 differ", "the input is refused: 4 of 4"),
    ],
)
def test_each_outcome(command, old, new, counts, finding):
    code, output = command(
        SECOND.replace(old, new), "versions", "preview", "permit.rwf", "--expect-same"
    )
    assert counts in output.splitlines()[0]
    assert finding in output
    assert code == bool(finding)


@pytest.mark.long
def test_a_filter_a_limit_and_json(command):
    options = "--where", 'id != "p-4"', "--limit", "2", "--json"
    (found,) = json.loads(command(HALVED, "versions", "preview", "permit.rwf", *options)[1])
    assert (found["runs"], found["same"], found["differs"]) == (2, 1, 1)
    assert found["differences"][0]["examples"] == [
        {"run": "p-2", "change": "200.00EUR -> 100.00EUR"}
    ]
    mailed = SECOND.replace("  return bill", '  compute sent = mail.send("{fee}")\n  return sent')
    (found,) = json.loads(command(mailed, "versions", "preview", "permit.rwf", "--json")[1])
    assert [each["run"] for each in found["differences"][0]["examples"]] == [
        "p-4",
        "p-3",
        "p-2",
        "p-1",
    ]
    assert "400.00" in found["differences"][0]["examples"][0]["change"]
    assert "4 are the same" in command("", "versions", "preview", "permit@1")[1]
    assert (
        command("", "versions", "preview", "permit@1", "--where", 'id == "x"', "--expect-same")[0]
        == 2
    )


@pytest.mark.long
def test_exported_histories_need_no_cluster(command, cluster, monkeypatch):
    Path("saved").mkdir()
    Path("saved/p-2.rhx").write_bytes(write_rhx(cluster.history("p-2")))
    monkeypatch.delenv("RAFTORAL_NODE")
    assert (
        "1 differs"
        in command(HALVED, "versions", "preview", "permit.rwf", "--histories", "saved")[1]
    )


@pytest.mark.long
def test_deploy_prints_the_summary(command):
    output = command(HALVED, "deploy", "permit.rwf", "--dry-run")[1]
    assert (
        "of the last 4, 2 are the same, 2 differ\n             permit.rwf:8 bill.amount" in output
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "shown"),
    [(HALVED, "pay.bill"), (SECOND.replace("30d", "29d"), "time limit: 30d -> 29d")],
    ids=["value", "time limit"],
)
def test_the_repl_opens_a_run_at_its_first_difference(command, text, shown):
    output = command(text, "repl", "permit.rwf", stdin="preview\nopen p-4\n")[1]
    opened = output.partition("run p-4 of permit")[2]
    assert "this code differs" in opened
    assert shown in opened


# ------------------------------------------------------------------ Python
@dataclass
class Line:
    """Of an invoice."""

    sku: str
    price: Decimal


@activity("post", idempotent=True)
def post(line: Line) -> str:
    return line.sku


def invoicing(price="10", pause=5, limit=7, is_swapped=False, has_last=True, rounds=1):
    """Return a workflow with these decisions."""

    def item(sku: str) -> Flow[str]:
        return (yield from Compute("post", post, Line(sku, Decimal(price))))

    @durable("invoice")
    def invoice(skus: list[str], done: int = 0) -> Flow[int]:
        yield from ForEach("lines", skus, item)
        for name in ("b", "a") if is_swapped else ("a", "b"):
            yield from Compute(name, post, Line(name, Decimal(0)))
        yield from Sleep(timedelta(days=pause), key="pause")
        yield from ReceiveSignal("paid", str).timeout(timedelta(days=limit))
        if has_last:
            yield from Compute("last", post, Line("z", Decimal(0)))
        if done + 1 < rounds:
            yield from ContinueAsNew(skus, done + 1)
        return done

    return invoice


def finished(workflow):
    world = World(Registry.of(workflow, post), real=True)
    world.start(workflow, ["x", "y"])
    world.run()
    return FinishedRun("run", [world.exported()])


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"price": "12.5"}, {"lines[]/post.line.price": "+5.0"}),
        ({"pause": 4}, {"pause": ""}),
        ({"limit": 8}, {"paid#0 time limit": ""}),
        ({"is_swapped": True}, {"b comes earlier": ""}),
        ({"has_last": False}, {"last is no longer taken": ""}),
        ({"rounds": 2}, {"result": ""}),
    ],
)
def test_each_change_of_python_code_is_one_group(changes, expected):
    found = preview(invoicing(**changes), [finished(invoicing())])
    assert {what: group.total for (_, what), group in found.groups.items()} == expected
    assert found.is_same == (not expected)


@pytest.mark.parametrize("is_arm", [False, True])
def test_another_response_to_an_update_is_a_difference(is_arm):
    def quoting(factor):
        @durable("quote")
        def quote() -> Flow[None]:
            ask = Update("ask", int, lambda n: n * factor)
            yield from Race("race", ask=ask, stop=ReceiveSignal("stop")) if is_arm else ask

        return quote

    world = World(Registry.of(old := quoting(2)))
    world.start(old)
    world.update("run", "ask", 10)
    world.run()
    runs = [FinishedRun("run", [world.exported()])]
    assert preview(quoting(2), runs).is_same
    (((line, _), group),) = preview(quoting(3), runs).groups.items()
    assert line.startswith(f"{__file__}:")
    assert group.examples == [("run", "20 -> 30")]


def test_a_run_without_all_its_generations_is_not_the_same():
    run = finished(invoicing())._replace(gap="its earlier generations are gone")
    assert preview(invoicing(), [run]).counts() == "1 cannot be judged"


@pytest.mark.long
def test_earlier_generations_count(tmp_path, monkeypatch, capsys):
    source = """from raftoral import *

@durable
def count(left: int) -> Flow[int]:
    yield from Checkpoint("step", {step} if left == 2 else 0)
    if left:
        yield from ContinueAsNew(left - 1)
    return 0

registry = Registry.of(count)
"""
    from raftoral.registry.apps import load_app

    monkeypatch.chdir(tmp_path)
    Path("counts_1.py").write_text(source.format(step=1))
    Path("counts_2.py").write_text(source.format(step=3))
    with BlockingNode(
        load_app("counts_1.py"),
        data=":memory:",
        listen="127.0.0.1:0",
        http="127.0.0.1:0",
        trust="user",
    ) as node:
        node.run("count", 2, id="c")
        assert main(["versions", "preview", "counts_2.py", "--node", node.node.url]) == 0
    assert "counts_2.py:5 step: 1 of 1\n      c  1 -> 3" in capsys.readouterr().out


@dataclass
class Charge:
    """Has the fields of `Refund`."""

    cents: int = 500


@dataclass
class Refund:
    """Has the fields of `Charge`."""

    cents: int = 500


DearerCharge = make_dataclass("Charge", [("cents", int, field(default=900))])
NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
NOON_ELSEWHERE = NOON.astimezone(timezone(timedelta(hours=-5)))


@activity("book", idempotent=True)
def book(_entry: Charge | datetime) -> None:
    """Takes one class of record."""


@activity("book_either", idempotent=True)
def book_either(_entry: Charge | Refund) -> None:
    """Takes two classes that a recorded call cannot tell apart."""


def outcome_of(use, old, new, given=None):
    """Return the outcome of a run that has used the value ``old``, on code that uses ``new``."""

    def release(value):
        declared = type(value)

        @durable("kid")
        def kid(_entry: declared) -> Flow[None]:
            yield from Sleep("1ms")

        @durable("fees")
        def fees(_given: Charge | None) -> Flow[declared | None]:
            if use == "child":
                yield from CallWorkflow("kid", kid, value)
            elif use == "checkpoint":
                yield from Checkpoint("fee", value)
            elif use != "result":
                yield from Compute("book", use, value).allow_changed_arguments()
            return value if use == "result" else None

        return fees, kid

    fees, kid = release(old)
    world = World(Registry.of(fees, kid, book, book_either), real=True)
    world.start(fees, given)
    world.run()
    (outcome,) = preview(release(new)[0], [FinishedRun("run", [world.exported()])]).outcomes
    return outcome.value


@pytest.mark.parametrize("use", ["result", "child", "checkpoint", book])
def test_a_changed_default_is_a_difference(use):
    assert outcome_of(use, Charge(), Charge()) == "same"
    assert outcome_of(use, Charge(), DearerCharge()) == "differs"
    assert outcome_of(use, Charge(1), Charge(2)) == "differs"
    assert outcome_of(use, Charge(900), DearerCharge()) == "same"


@pytest.mark.parametrize("use", ["result", "child", "checkpoint"])
def test_another_class_zone_or_order_is_a_difference(use):
    assert outcome_of(use, Charge(), Refund()) == "differs"
    assert outcome_of(use, NOON, NOON_ELSEWHERE) == "differs"
    assert outcome_of(use, {"a": 1, "b": 2}, {"b": 2, "a": 1}) == "differs"


def test_a_call_whose_class_or_zone_is_not_recorded_cannot_be_judged():
    assert outcome_of(book_either, Charge(), Refund()) == "unknown"
    assert outcome_of(book, NOON, NOON_ELSEWHERE) == "unknown"
    assert outcome_of(book, NOON, NOON) == "same"
    # The code passes on its input, which the history has with its class.
    assert outcome_of(book_either, Charge(), Charge(), given=Charge()) == "same"

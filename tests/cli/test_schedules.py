"""What the commands for schedules and queues say, against a real node."""

import re
import shlex

import pytest

from raftoral import BlockingNode, ReceiveSignal, Registry, durable
from raftoral.advice import slips
from raftoral.cli import main
from raftoral.storage.disk_space import free_space_advice

pytestmark = pytest.mark.long


@durable(retention="90d", id_retention="90d")
def metered():
    """Stay live until a signal."""
    yield from ReceiveSignal("go")


@pytest.fixture
def node(tmp_path):
    """Run a development node."""
    registry = Registry(workflows=[metered])
    with BlockingNode(registry, data=tmp_path / "d", listen="127.0.0.1:0", dev=True) as running:
        yield running


@pytest.fixture
def cli(node, tmp_path, capsys):
    """Return a function that runs a command, and returns its output and its warnings."""

    def run(line):
        with slips.capture() as found:
            assert main([*shlex.split(line), "--node", str(tmp_path / "d")]) == 0
        out, err = capsys.readouterr()
        return out, err + "".join(map(str, found))

    return run


@pytest.fixture
def refusal(node, tmp_path, capsys):
    """Return a function that runs a command which must be refused, and returns the reason."""

    def run(line):
        assert main([*shlex.split(line), "--node", str(tmp_path / "d")]) == 2
        return " ".join(capsys.readouterr().err.split())

    return run


def test_a_time_that_would_be_a_guess_is_refused(cli, refusal):
    """A duration is clear in a backfill, which has only past times."""
    put = "schedules put s metered --when @yearly --zone Asia/Tokyo"
    assert not cli(f"{put} --start 2021-03-01T00:00+09:00")[1]
    for time in "2d", "2100-01-01", "2100-01-01T09:00":
        assert "--start must be a timestamp with a zone" in refusal(f"{put} --start {time}")
    assert "--to must be" in refusal(
        "schedules backfill s --from 2021-01-01T00:00Z --to 2021-01-02"
    )
    assert "has started nothing" in cli("schedules backfill s --from 2ms --to 1ms")[1]


def test_a_put_drops_an_option_only_with_replace(node, cli):
    """Otherwise it keeps what it omits."""
    put = "schedules put s metered --when @yearly"
    options = [
        "--zone Asia/Tokyo", "--version 1", "--overlap allow", "--start 2021-03-01T00:00Z",
        "--end 2100-03-01T00:00Z", "--catch-up 1h", "--label a=b", "--cancel-after 1h",
    ]  # fmt: skip
    for _ in range(2):
        cli(" ".join([put, *options]))
    before = node.schedule("s")
    for omitted in options:
        others = [each for each in options if each != omitted]
        cli(" ".join([put, *others]))
    assert node.schedule("s") == before
    cli(f"{put} --replace")
    assert node.schedule("s").spec.zone == "UTC"


def test_a_paused_schedule_is_called_paused_and_the_last_due_time_is_not_called_a_run(node, cli):
    """This holds for `put`, `show` and the list."""
    cli("schedules put s metered --when @daily")
    node.advance_clock("1d")
    cli("schedules pause s")
    assert cli("schedules put s metered --when @weekly")[0] == "schedule s is paused\n"
    shown = cli("schedules show s")[0]
    assert re.search(r"^next +paused$", shown, re.MULTILINE)
    assert re.search(r"^last due +\d", shown, re.MULTILINE)
    assert "last due" in cli("schedules")[0]


def test_a_limit_that_the_command_removes_by_name_needs_no_warning(node, cli):
    """The command keeps the other limits."""
    node.set_queue("q", concurrency=1, rate=5, fair=True)
    assert not cli("queues set q --rate none --no-fair")[1]
    assert [(each.concurrency, each.rate) for each in node.queues()] == [(1, None)]


def test_the_retry_that_a_backfill_advises_works(node, cli):
    """The command is executed as printed."""
    cli("schedules put s metered --when @yearly")
    backfill = "schedules backfill s --from 2021-01-01T00:00Z --to 2021-01-01T00:00Z"
    run_id = cli(backfill)[0].strip()
    node.terminate(run_id)
    cli(re.search(r"`raftoral (retry .*)`", cli(backfill)[1])[1])
    assert not node.show(run_id).ended


def test_the_deletion_that_a_full_disk_advises_spares_a_long_run_that_has_just_ended(node, cli):
    """It deletes a run that ended two days ago."""
    for run_id in ("early", "late"):
        node.start(metered, id=run_id)
    for run_id in ("early", "late"):
        node.advance_clock("2d")
        node.signal(run_id, "go")
        node.wait(run_id)
    advice = free_space_advice(node.show_clock().now)
    cli(re.search(r"`raftoral (.*)`", advice)[1] + " --yes --no-compact")
    assert [run.id for run in node.list()] == ["late"]

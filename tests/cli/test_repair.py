"""The commands and console pages that move runs from a bad version to its fix."""

import shlex

import httpx
import pytest

from raftoral import BlockingNode, Client, Registry
from raftoral.cli import main
from raftoral.cli.runs.compatibility import has_pending_timer
from raftoral.errors import Forbidden, RunConflict
from raftoral.replay.history import BranchesClosed, SignalReceived, TimerFired, TimerStarted
from raftoral.security.keys import create_ring
from tests.waiting import until

BROKEN = """
error Broken
fn broken(n: int) -> int {{ require n < 0 else Broken() return n }}
"""
"""Fails a run with an error that its workflow does not declare."""
CLAIM = (
    BROKEN
    + """
workflow {name} version {version} (n: int) -> int {{
  signal approved()
  checkpoint stage = {stage}
  if n > 9 {{ await approved }}
  return {result}
}}
"""
)


def source(version, result="n", stage='"new"', name="claim"):
    """Return a version of a workflow that waits if its input is above 9."""
    return CLAIM.format(name=name, version=version, result=result, stage=stage)


@pytest.fixture
def node(monkeypatch, tmp_path):
    """A node with encryption, on which version 1 has failed the runs ``a`` and ``b``, and ``live`` waits."""
    monkeypatch.chdir(tmp_path)
    create_ring(tmp_path / "keys")
    options = {"trust": "user", "groups": 1, "encryption": tmp_path / "keys"}
    with BlockingNode(
        Registry(), data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", **options
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.url)
        node.deploy(source(1, "broken(n)", '"n{n}"'))
        for run_id, n in (("a", 1), ("b", 2), ("live", 10)):
            node.start("claim", n, id=run_id)
        assert {node.wait(each).status for each in "ab"} == {"failed"}
        yield node


@pytest.fixture
def cli(capsys):
    """Return a function that runs a command line, checks its exit code and returns its output."""

    def run(line, code=0):
        actual = main(shlex.split(line.removeprefix("raftoral ")))
        output = "".join(capsys.readouterr())
        assert actual == code, output
        return " ".join(output.split())

    return run


def page(node, path):
    """Return a current page of the console."""
    return httpx.get(node.url + path, headers={"x-raftoral-fresh": "1"}, timeout=90).text


@pytest.mark.long
def test_the_printed_advice_leads_to_the_fix(node, cli):
    """A retry is offered only once there is code that it works on."""
    assert "continues it" not in cli("show a")
    assert ">Retry" not in page(node, "/")
    assert "0 would be accepted, 2 refused" in cli("bulk retry --where 'version == 1' --dry-run")
    node.deploy(source(2, stage='"n{n}"'))
    assert "`raftoral retry a --version 2` continues it" in cli("show a")
    assert ">Retry all 2 on version 2<" in page(node, "/")
    assert "can be retried on version 2" in cli("retry a --version 2 --dry-run")
    assert node.show("a").status == "failed"
    assert "retrying a on version 2" in cli("retry a --version 2")
    assert node.wait("a").result == 1

    advice = cli("migrate claim --from 1 --to 2").partition("also has 1 failed run: ")[2]
    assert "1 would be accepted, 0 refused" in cli(advice)
    assert "1 succeeded, 0 failed" in cli(advice.replace("--dry-run", "--yes"))
    assert node.wait("b").result == 2


@pytest.mark.long
def test_a_dry_run_says_which_histories_replay(node, cli):
    """The others stay as they are."""
    node.deploy(source(2, stage='"n1"'))
    command = "bulk retry --where 'version == 1' --version 2"
    said = cli(f"{command} --dry-run")
    assert "run b cannot be retried on claim version 2" in said
    assert said.endswith("1 would be accepted, 1 refused")
    assert "1 succeeded, 1 failed" in cli(f"{command} --yes", 1)
    assert [(node.wait(each).status, node.show(each).version) for each in "ab"] == [
        ("completed", 2),
        ("failed", 1),
    ]
    node.deploy(source(1, "broken(n)", name="other"))
    node.wait(node.start("other", 1).id)
    assert "a version belongs to one workflow" in cli(f"{command} --yes", 2)


@pytest.mark.long
def test_amend_says_how_its_failed_runs_continue(node, cli, tmp_path):
    """`show` says so too."""
    (tmp_path / "claim.rwf").write_text(source(1, stage='"n{n}"'))
    advice = cli("amend claim.rwf").partition("until you retry them: ")[2]
    assert "`raftoral retry a` continues it on the new code" in cli("show a")
    cli(advice.replace("--dry-run", "--yes"))
    assert [node.wait(each).result for each in "ab"] == [1, 2]


HOLD = (
    BROKEN
    + """
error Expired
workflow hold version {version} (n: int) -> int raises Expired {{
  if n == 1 {{ fail Expired() }}
  if n == 2 {{ sleep {sleep} }}
  return {result}
}}
"""
)


@pytest.mark.long
def test_the_printed_retry_leaves_out_declared_errors(node, cli, tmp_path):
    """They are ordinary outcomes, which no fix has to repair."""
    for version, result in ((1, "n"), (2, "broken(n)")):
        node.deploy(HOLD.format(version=version, sleep="1d", result=result))
    node.wait(node.start("hold", 1, id="expired").id)
    assert "retry" not in cli("versions activate hold@1")
    node.set_version("hold", 2, "active")
    node.wait(node.start("hold", 0, id="bug").id)
    (tmp_path / "hold.rwf").write_text(HOLD.format(version=2, sleep="1d", result="0"))
    for line, before in (
        ("versions activate hold@1", "also has 1 failed run: "),
        ("migrate hold --from 2 --to 1", "also has 1 failed run: "),
        ("amend hold.rwf", "until you retry them: "),
    ):
        where = shlex.split(cli(line).partition(before)[2])[4]
        assert [each.id for each in node.list(where=where)] == ["bug"]


@pytest.mark.long
def test_a_started_timer_keeps_its_end_and_a_fork_gets_the_new_one(node, cli, tmp_path):
    """Each command that changes the code of a sleeping run says so."""
    node.deploy(HOLD.format(version=1, sleep="1d", result="n"))
    node.start("hold", 2, id="h")
    until(lambda: node.show("h").events == 2)
    due, file = node.show("h").standing[0].due, tmp_path / "hold.rwf"
    for version, line in (
        (1, "amend hold.rwf"),
        (2, "deploy hold.rwf"),
        (2, "migrate hold --from 1 --to 2"),
    ):
        file.write_text(HOLD.format(version=version, sleep="1ms", result="n"))
        assert "keep their end" in cli(line)
    until(lambda: [each.due for each in node.show("h").standing] == [due])
    cli("terminate h")
    cli("fork h --at 1 --id h2")
    assert node.wait("h2").result == 2


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (TimerFired("race/late/t"), False),
        (SignalReceived("race/late/t", "id", None), False),
        (BranchesClosed("race", [0]), False),
        (BranchesClosed("rac", [0]), True),
        (TimerFired("other"), True),
    ],
)
def test_only_a_pending_timer_is_mentioned(last, expected):
    """The timer of a branch that lost never fires."""
    assert has_pending_timer([TimerStarted("race/late/t", 1), last]) == expected


def test_migrate_moves_only_what_its_arguments_name(node, cli):
    """Otherwise it names the run's workflow, version and status, and moves nothing."""
    for version in (2, 3):
        node.deploy(source(version, stage='"n{n}"'))
    for words, reason in [
        ("other --from 1 --to 2 --run live", "live of claim@1 is running, and the command names"),
        ("claim --from 2 --to 3 --run live", "names claim@2"),
        ("claim --from 1 --to 2 --run live --run a", "`raftoral retry a --version 2`"),
    ]:
        assert reason in cli(f"migrate {words}", 1)
    assert "has no version 9" in cli("migrate claim --from 2 --to 9", 3)
    assert node.show("live").version == 1
    for _ in range(2):
        assert "1 run continues with claim@2" in cli("migrate claim --from 1 --to 2 --run live")


def test_attention_counts_waits_apart_from_failures(node, cli):
    """In runs, not in causes."""
    until(lambda: len(node.attention().causes) == 2)
    failures, _, waits = cli("attention").partition("1 run is waiting for a signal")
    assert failures.startswith("2 runs have failed")
    assert ("live" in failures, "live" in waits) == (False, True)


@pytest.mark.long
def test_a_retry_on_another_version_needs_the_scope_operate(node):
    """Like a migration. Its dry run does not, and hides the values of the history."""
    node.deploy(source(2, stage='"n1"'))
    with Client(node.url, token=node.create_token("act", name="support")) as client:
        assert client.retry("a", version=2, dry_run=True) == 1
        with pytest.raises(RunConflict, match="cannot be retried") as refusal:
            client.retry("b", version=2, dry_run=True)
        assert "n2" not in str(refusal.value)
        with pytest.raises(Forbidden, match="operate"):
            client.retry("a", version=2)

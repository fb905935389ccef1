"""`doctor` and `attention` name the code that takes the time or the memory."""

import asyncio
import re
import shlex

import pytest

from raftoral import BlockingNode, Flow, ReceiveSignal, Registry, durable
from raftoral.cli import main
from raftoral.codec import pack, unpack
from raftoral.runtime.execution.driver.cache_budget import MB
from raftoral.runtime.execution.replays.guard import QUERY, RUN, TRIAL, SlowCode
from raftoral.runtime.monitoring.costly_code import code_warnings, slow_rows
from raftoral.runtime.monitoring.symptoms import Symptoms
from tests.advice.following import follow
from tests.runtime import executors
from tests.runtime.execution.slow_code import compute, watched_node
from tests.runtime.virtual_node import virtual_node


@durable(version=3, since=3)
def greedy(size: int) -> Flow[int]:
    """Loop, or keep some bytes."""
    data = bytes(size or sum(1 for _ in iter(int, 1)))
    yield from ReceiveSignal("go")
    return len(data)


FIRST = greedy.function.__code__.co_firstlineno


def test_the_reports_of_all_nodes_give_one_warning_for_each_version():
    """Code that was never aborted is only a note, and a few long calls are not reported."""
    records = [
        SlowCode(QUERY, "w", 1, "a.py:7", 0, 6.2),
        SlowCode(RUN, "w", 2, "a.py:9", 3, 1.2),
        SlowCode(RUN, "sound", 1, "a.py:1", 0, 0.3),
    ]
    symptoms = Symptoms(slow_code=unpack(pack(slow_rows(records))))
    assert [(each.severity, each.text) for each in code_warnings({1: symptoms, 2: symptoms})] == [
        ("warning", "w version 2 has recently computed for 2 s at a.py:9, and was aborted 6 times"),
        ("note", "the query code of w version 1 has recently computed for 12 s at a.py:7"),
    ]


@executors.run
async def test_a_full_budget_names_the_line_at_which_the_largest_runs_wait():
    """The note ends with those runs."""
    async with virtual_node(Registry(workflows=[greedy])) as node:
        node.engine.cache_budget.bytes_max = 3 * MB
        for run_id in "abcd":
            await node.start(greedy, MB, id=run_id)
        await asyncio.sleep(3)
        [note] = (await node.attention()).warnings
        assert note in (await node.status()).warnings
        assert (
            f"greedy version 3 takes 2.0 MB for 2 runs waiting at {__file__}:{FIRST + 4}"
            in note.text
        )
        for run_id in "abcd":
            await node.terminate(run_id)
        await asyncio.sleep(3)
        assert not (await node.attention()).warnings


@pytest.mark.long
def test_an_operator_finds_and_ends_a_run_that_loops(monkeypatch, capsys):
    """The command in the advice works as it is printed."""
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 1}
    with BlockingNode(Registry(workflows=[greedy]), data=":memory:", cache_mb=7, **options) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.url)
        assert node.wait(node.start(greedy, 0, id="r").id, 60, or_parked=True).status == "parked"
        for command, code in [("doctor", 1), ("attention", 0)]:
            assert main([command]) == code
            output = capsys.readouterr().out
            assert re.search(
                rf"greedy version 3 has .*costly_code.py:{FIRST + 3}, and was aborted", output
            )
        advice = shlex.split(re.search("`raftoral (bulk .*)`", output)[1])
        follow(output, "runtime/monitoring/costly_code.py: bulk terminate --where VALUE --dry-run")
        assert main([*advice[:-1], "--yes"]) == 0
        assert node.show("r").status == "terminated"
        assert "raftoral_cache_limit_bytes 7.340032e+06" in node.metrics()


@pytest.mark.parametrize(("step_s", "is_reported"), [(0.01, False), (0.2, True)])
@executors.run
async def test_a_job_is_blamed_only_for_its_long_steps(step_s, is_reported):
    """One delayed step does not make the check of many runs count as slow code."""
    async with watched_node(greedy) as (node, watchdog):
        guard, watchdog.seconds = node.engine._guard, iter([0.2] + [step_s] * 119)

        def job(watchdog):
            for _ in watchdog.each(range(120)):
                compute()

        await guard.run_job((TRIAL, "greedy", 0), job)
        assert bool(slow_rows(guard.slow_code())) == is_reported

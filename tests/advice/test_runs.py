"""What a message advises about a run is taken from the message and executed, and then reaches its goal.

To follow new advice, add a row: how to get the message, which advice to take from it, and the goal.
"""

import io
import re
import shlex
import tomllib
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, count
from pathlib import Path

import pytest

from raftoral import (
    BlockingNode,
    Compute,
    RaftoralError,
    Registry,
    RunHeld,
    WorkflowFailed,
    durable,
)
from raftoral.cli import main
from raftoral.cli.runs.inspecting import _suggested_commands
from raftoral.interface import facade
from raftoral.testing import run
from tests.advice import stuck
from tests.advice.following import followed_entries
from tests.cli.advice import VALUE, all_advice

MENTIONS = Path(__file__).with_name("mentions.toml")
FILLED = {"JSON": "3", "payload": "3", "result=...": "result=3"}
"""What a reader writes in the place of a placeholder."""


class Scene:
    """A new run on a node, with the messages about it and the goals for it."""

    ids = count()

    def __init__(self, node, workflow):
        self.node, self.id, self.output = node, f"r{next(self.ids)}", ""
        self.run = node.start(workflow, id=self.id)

    def command(self, line):
        """Return all that a command prints."""
        with redirect_stdout(io.StringIO()) as text, redirect_stderr(text):
            self.status = main(shlex.split(line.replace("RUN", self.id)))
        return text.getvalue()

    def error(self):
        """Return the message that the run's caller gets, and then mend the activity."""
        with pytest.raises(RaftoralError) as caught:
            self.run.result(timeout=60)
        stuck.mended.add(self.id)
        return str(caught.value)

    def timeout(self):
        """Return the message of a caller's timeout, once the run has come to its wait."""
        while True:
            with pytest.raises(TimeoutError) as caught:
                self.run.result(timeout=0.02)
            if "waits for" in str(caught.value):
                return str(caught.value)

    def shown(self):
        """Return what `show` says about the stuck run."""
        self.error()
        return self.command("show RUN")

    def paused(self, line=""):
        """Pause the run, and return the response, or what a further command prints."""
        response = self.command("pause RUN")
        self.run.signal("go", 3)
        return self.command(line) if line else response

    def ahead(self):
        """Return what `show` suggests for another run, which waits for its turn behind this one."""
        other = replace(self.node.show(self.id), id="other", turn="queue", ahead=[self.id])
        return "\n".join(_suggested_commands(other))

    def follow(self, message, advice):
        """Execute the first command or call in a message that has the form of ``advice``."""
        pattern = re.escape(advice).replace(VALUE, r"[^`]+?")
        found = re.search(f"`({pattern})`", " ".join(message.split()))
        assert found, message
        text = re.sub("|".join(map(re.escape, FILLED)), lambda each: FILLED[each[0]], found[1])
        if text.startswith("node."):
            exec(text, {"node": self.node})
        else:
            self.output = self.command(text.removeprefix("raftoral "))
            assert self.status == 0, self.output

    def outcome(self):
        """Return the run's result, or the name of its error."""
        view = self.node.wait(self.id, 60)
        return view.error.name if view.error else view.result


def says(line):
    """Return the way to get the message of a command."""
    return partial(Scene.command, line=line)


def after_error(line):
    """Like `says`, once the run is stuck."""
    return lambda scene: scene.error() and scene.command(line)


def prints(text):
    """Return the goal that the advised command prints a text."""
    return lambda scene: text.replace("RUN", scene.id) in scene.output


def ends(outcome):
    """Return the goal that the run ends so."""
    return lambda scene: scene.outcome() == outcome


CALLERS = "interface/waiting_callers.py"
EXPLANATIONS = "interface/explanations.py"
INSPECTING = "cli/runs/inspecting.py"
LIFECYCLE = "cli/runs/lifecycle.py"
STARTING = "cli/runs/starting.py"

# fmt: off
ROWS = [
    (CALLERS, stuck.held, Scene.error, 'node.resolve(VALUE, "again")', ends(3)),
    (CALLERS, stuck.held, Scene.error, 'node.resolve(VALUE, "done", result=...)', ends(3)),
    (CALLERS, stuck.held, Scene.error, 'node.resolve(VALUE, "fail")', ends("KeyError")),
    (CALLERS, stuck.held, Scene.error, "raftoral show VALUE", prints("KeyError")),
    (CALLERS, stuck.parent, Scene.error, 'node.resolve(VALUE, "again")', ends(3)),
    (CALLERS, stuck.parked, Scene.error, "node.cancel(VALUE)", ends("Cancelled")),
    (CALLERS, stuck.signalled, Scene.timeout, "node.signal(VALUE)", ends(3)),
    (CALLERS, stuck.updated, Scene.timeout, "node.update(VALUE)", ends(3)),
    (EXPLANATIONS, stuck.held, Scene.shown, "raftoral resolve VALUE --again", ends(3)),
    (EXPLANATIONS, stuck.held, Scene.shown, "raftoral resolve VALUE --result JSON", ends(3)),
    (EXPLANATIONS, stuck.held, Scene.shown, "raftoral resolve VALUE --fail", ends("KeyError")),
    (EXPLANATIONS, stuck.parent, Scene.shown, "raftoral show VALUE", prints("--again")),
    (EXPLANATIONS, stuck.parked, Scene.shown, "raftoral cancel VALUE", ends("Cancelled")),
    ("runtime/control/retry/fork_positions.py", stuck.given_up, Scene.shown, "raftoral fork VALUE --at VALUE",
     prints("RUN-fork-")),
    (INSPECTING, stuck.failed, Scene.shown, "raftoral retry VALUE", ends(3)),
    (INSPECTING, stuck.failed, Scene.shown, "raftoral history VALUE", prints("KeyError")),
    (INSPECTING, stuck.signalled, partial(Scene.paused, line="show RUN"), "raftoral resume VALUE", ends(3)),
    (INSPECTING, stuck.signalled, Scene.ahead, "raftoral show VALUE", prints("RUN")),
    (STARTING, stuck.signalled, says("run signalled --id RUN --timeout 0.01"), "raftoral show VALUE", prints("RUN")),
    (LIFECYCLE, stuck.signalled, Scene.paused, "raftoral resume VALUE", ends(3)),
    (LIFECYCLE, stuck.held, after_error("resolve RUN price --again"), "raftoral show VALUE", prints("RUN")),
    ("machines/records/approvals.py", stuck.approved, lambda s: s.timeout() and s.command("decide x --payload 3"),
     "raftoral approvals", prints("RUN")),
    ("machines/cluster/tokens.py", stuck.signalled,
     lambda s: s.node.create_token("read", name=s.id) and s.command("tokens revoke 0123456789abcdef"),
     "raftoral tokens", prints("RUN")),
    ("cli/develop/explain.py", stuck.signalled, says("explain nothing"), "raftoral explain", prints("RPY28")),
]
"""The file of a message, a workflow, how to get the message, the form of its advice, and the goal."""
# fmt: on

ELSEWHERE = [("client/stopped_folders.py", "raftoral start --app FILE.py --data VALUE")]
"""The commands that `test_scripts.py` follows."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node that the commands find."""
    data = tmp_path_factory.mktemp("advice")
    with (
        BlockingNode(Registry.of(stuck), data=data, listen="127.0.0.1:0", groups=1) as node,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("RAFTORAL_NODE", str(data))
        yield node


@pytest.mark.long
@pytest.mark.parametrize(
    ("workflow", "message", "advice", "goal"),
    [row[1:] for row in ROWS],
    ids=[f"{row[1].name}: {row[3]}" for row in ROWS],
)
def test_the_advice_reaches_its_goal(node, workflow, message, advice, goal):
    """Only its placeholders are filled in."""
    scene = Scene(node, workflow)
    scene.follow(message(scene), advice)
    assert goal(scene), scene.output


@pytest.mark.long
def test_a_new_command_in_a_message_needs_a_test():
    """Add a row or a `follow`. If the message advises nothing, add it to `mentions.toml`."""
    found = {
        f"{file.removeprefix('raftoral/')}: {line}"
        for file, line, is_docstring in all_advice()
        if file.endswith(".py") and not is_docstring
    }
    rows = [(row[0], row[3]) for row in ROWS] + ELSEWHERE
    followed = {f"{file}: {advice.removeprefix('raftoral ')}" for file, advice in rows}
    calls = {*followed_entries()}
    mentions = {*chain(*tomllib.loads(MENTIONS.read_text()).values())}
    assert (calls | mentions) - found == set()
    assert (calls | followed) & mentions == set()
    assert found - followed - calls - mentions == set()


@pytest.mark.long
@pytest.mark.parametrize(
    ("workflow", "args", "reason"),
    [
        (stuck.retrying, [0], r"ConnectionRefusedError. Attempt \d+ .* retried for up to a day$"),
        (stuck.retrying, [5], r"Attempt 2 of at most 5 starts in \w+$"),
        (stuck.signalled, [], "it waits for the signal `go` without a time limit"),
        (stuck.above, [], r"its descendant \S+/child waits for the signal `go`"),
        (stuck.approved, [], "waits for the approval `ok`"),
    ],
)
def test_a_caller_that_waits_logs_why_once(node, workflow, args, reason, monkeypatch, caplog):
    """The warning quotes none of the run's data."""
    monkeypatch.setattr(facade, "EXPLAIN_AFTER_S", 0.01)
    node.node._explained.clear()
    run = node.start(workflow, *args)

    def wait():
        with suppress(TimeoutError):
            run.result(timeout=0.05)
        return [each for each in caplog.messages if each.startswith("still waiting")]

    while not wait():
        pass
    [warning] = wait()
    run.terminate()
    assert re.search(reason, warning)
    assert "secret" not in warning


@pytest.mark.long
def test_a_held_run_names_its_cause(node):
    """Also that of a child, and a failure whose name is no class."""
    assert re.search(
        r"KeyError: False\n.*`raises` does not list", Scene(node, stuck.parent).error()
    )
    with pytest.raises(RunHeld, match='after the error "negative"') as caught:
        node.run(stuck.refused, timeout=60)
    [name] = re.findall(r'`raises=\("(\w+)",\)`', str(caught.value))

    @durable
    def declaring(name: str):
        try:
            yield from Compute("check", stuck.refuse).raises(name)
        except WorkflowFailed:
            return "handled"

    assert run(declaring, name, real=True).result == "handled"

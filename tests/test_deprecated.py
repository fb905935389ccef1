"""What an earlier release offered works, and the warning names its replacement."""

from __future__ import annotations

import dataclasses
import re
from functools import partial
from pathlib import Path

import pytest

import raftoral
from raftoral.advice.deprecated import RENAMED
from raftoral.cli import main
from raftoral.cli.deprecated import rewrite_deprecated
from raftoral.client import http
from raftoral.lang import read
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.apps import load_app
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.history.rhx import read_rhx
from raftoral.testing import Signal, World, run, rwf
from tests.harness.bench.processes import free_port

GOLDEN = Path(__file__).parent / "golden"


@pytest.mark.parametrize(("old", "new"), RENAMED.items())
def test_an_old_name_is_the_new_class_and_warns_at_the_import(old, new) -> None:
    """There is one warning, and it points at the user's line."""
    names = {"__name__": "app"}
    with pytest.deprecated_call(match=f"use raftoral.{new}") as seen:
        exec(compile(f"from raftoral import {old}", "app.py", "exec"), names)
    assert names[old] is getattr(raftoral, new)
    assert [each.filename for each in seen] == ["app.py"]
    assert old not in dir(raftoral)


def test_a_star_import_has_the_old_names_and_does_not_warn() -> None:
    """Warnings are errors here, as in many projects that use none of these names."""
    names = {}
    exec("from raftoral import *", names)
    assert all(names[old] is names[new] for old, new in RENAMED.items())


APP = """
from raftoral import Call, Receive, Registry, Restart, Start, durable

@durable
def kid(n: int):
    yield from ()
    return n + 1

@durable
def old(n: int):
    if n == 0:
        yield from Restart(1)
    yield from Start("left", kid, 0)
    more = yield from Receive("more", int)
    return (yield from Call("kid", kid, n + more))

registry = Registry(workflows=[old, kid])
"""


def test_the_lint_knows_the_old_names_as_effects(tmp_path, capsys) -> None:
    """A workflow runs with them, and an effect that is never yielded is reported."""
    file = tmp_path / "old_names_app.py"
    file.write_text(APP)
    with pytest.deprecated_call():
        registry = load_app(f"{file}:registry")
    old, kid = (registry.workflows[name, 1] for name in ("old", "kid"))
    assert run(old, 0, children=[kid], signals=[Signal("more", 5)]).result == 7
    file.write_text(APP.replace("yield from Start", "Start"))
    assert main(["lint", str(file)]) == 1
    assert "Start" in capsys.readouterr().out


@pytest.mark.parametrize("option", ["join_timeout_s", "retained_runs"])
def test_an_option_without_a_meaning_is_accepted_and_says_so(option) -> None:
    """The warning comes once, not again for each copy that the node makes."""
    with pytest.deprecated_call(match=f"{option}.*no effect") as seen:
        config = NodeConfig("data", **{option: 5})
    assert [each.filename for each in seen] == [__file__]
    assert dataclasses.replace(config, name="a") == NodeConfig("data", name="a")


def test_a_world_starts_a_run_by_the_old_keywords(tmp_path) -> None:
    """Other keywords are still a `TypeError`."""
    (tmp_path / "w.rwf").write_text("workflow w version 1 (n: int) -> int { return n + 1 }")
    world = World(definitions=[rwf(tmp_path / "w.rwf")])
    with pytest.deprecated_call(match="World.start"):
        run_id = world.start(name="w", given=[1])
    world.run()
    assert world.result(run_id) == 2
    with pytest.raises(TypeError, match="unexpected keyword argument 'gift'"):
        world.start("w", gift=[1])


# ------------------------------------------------------------------ syntax
PROGRAM = """
activity a.b(x: int) -> int timeout 5s idempotent
fn some() -> list<int> {{ return [1] }}
fn one() -> int {{ return 1 }}
{top}
workflow w version 1 (x: int, xs: list<int>, o: int?, s: string, m: map<string, int>, bs: list<bool>) {{
  {line}
}}
"""


def compiled(text):
    """Return the meaning hash and the warnings about deprecated syntax."""
    made = compile_source(Source("w.rwf", text))
    assert not made.has_errors, made.diagnostics
    return made.units[0].meaning_hash, [one for one in made.diagnostics if one.code == "RWF0507"]


def formatted(text, tmp_path):
    """Return a text after `raftoral fmt`."""
    file = tmp_path / "w.rwf"
    file.write_text(text)
    assert main(["fmt", str(file)]) == 0
    return file.read_text()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("top", "line", "new"),
    [
        ("", "compute a.b(x) retry never", "retry 1"),
        ("", "compute a.b(x) retry # why\r\n never backoff 1s..2s on Timeout", "# why"),
        ("", "saga { compute a.b(x) compensate a.b(x) retry never }", "retry 1"),
        ("policy once = never", "compute a.b(x) retry once", "policy once = 1"),
        ("", "log text(contains(xs, x))", "text(x in xs)"),
        ("", 'log text(contains(m, "a, (") or contains(s + s, s))', '"a, (" in m or s in s + s'),
        ("", "log text(not contains(xs, o ?? 1,))", "(o ?? 1) not in xs"),
        ("", "log text(not (contains(xs, x)))", "not (x in xs)"),
        ("", "log text(contains(xs, x) == true)", "(x in xs) == true"),
        ("", "log text(contains(bs, contains(xs, (x + 1) * 2)))", "((x + 1) * 2 in xs) in bs"),
        ("", "log text(contains(bs, not contains(xs, x)))", "(x not in xs) in bs"),
        ("", 'log "{contains(some(), len(xs))}"', '"{len(xs) in some()}"'),
        ("", "log text(contains([n for i, n in xs], one()))", "one() in [n for i, n in xs]"),
        ("", "log text(contains( # a\n xs, # b\n x, # c\n))", "# c"),
    ],
)
def test_fmt_replaces_old_syntax_and_keeps_the_meaning_hash(top, line, new, tmp_path) -> None:
    """The old text has a warning, the new one has none, and no comment is lost."""
    old = PROGRAM.format(top=top, line=line)
    meaning, warnings = compiled(old)
    assert warnings
    text = formatted(old, tmp_path)
    assert new in text
    assert text.count("#") == old.count("#")
    assert compiled(text) == (meaning, [])


@pytest.mark.parametrize(
    "call", ["contains(some(), one())", "contains([n for n in xs], sum(k for k in xs))"]
)
def test_fmt_leaves_a_call_whose_rewriting_would_change_the_hash(call, tmp_path) -> None:
    """Functions and variables are numbered in the order of the text."""
    old = PROGRAM.format(top="", line=f"log text({call})")
    meaning, (warning,) = compiled(formatted(old, tmp_path))
    assert meaning == compiled(old)[0]
    assert "new version" in warning.notes[0]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("top", "line"),
    [
        ("policy never = 3", "compute a.b(x) retry never"),
        ("fn contains(a: int, b: int) -> bool { return a < b }", "log text(contains(x, 2))"),
        ("", "var never = 1  let retry = 2  let y = retry  never = y  log text(never)"),
        (
            "",
            "let never = 1  var y = 0  let policy = 2  let z = policy  y = never  log text(y + z)",
        ),
        ("", 'log "retry never" # retry never, contains(a, b)'),
    ],
)
def test_the_old_words_are_still_free_as_names(top, line, tmp_path) -> None:
    """A release had them as plain names; that meaning comes first."""
    text = PROGRAM.format(top=top, line=line)
    assert compiled(formatted(text, tmp_path)) == (compiled(text)[0], []) == compiled(text)


@pytest.mark.parametrize(
    "line", ["let w = v  log text(w ?? 1)", 'match v { case none { log "a" } case _ { log "b" } }']
)
def test_a_tested_variable_may_still_be_treated_as_optional(line) -> None:
    """The first release did not remember the test. For a `let` it did, and that is still an error."""
    text = PROGRAM.format(top="", line=f"var v: int? = o  if v is not none {{ {line} }}")
    (warning,) = compiled(text)[1]
    assert "never none" in warning.message
    assert compile_source(Source("w.rwf", text.replace("var v", "let v"))).has_errors


@pytest.mark.long
def test_a_text_that_the_first_release_compiled_differently_is_still_its_version(
    tmp_path, monkeypatch
) -> None:
    """Comparing a tested `var` has another IR now. Deploying the same file again changes nothing."""
    text = """workflow w version 1 (o: int?) -> bool {
      var v: int? = o
      return v is not none and v == 1
    }"""
    (file := tmp_path / "w.rwf").write_text(text)
    with raftoral.BlockingNode(data=tmp_path / "data", listen="127.0.0.1:0", groups=1) as node:
        with monkeypatch.context() as patch:
            patch.setattr(read, "Program", partial(read.Program, narrows_variables=False))
            (first,) = node.deploy(text)
        assert first.meaning_hash != compiled(text)[0]
        (again,) = node.deploy(text)
        assert (again.new, again.meaning_hash) == (False, first.meaning_hash)
        assert main(["deploy", str(file), "--node", str(tmp_path / "data")]) == 0
        file.write_text(text.replace("== 1", "== 2"))
        assert main(["deploy", str(file), "--node", str(tmp_path / "data")]) == 1


# ------------------------------------------------------------------ commands
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("dev app.py --http :1", "dev app.py --http :1"),
        ("dev --http :1 --app app.py:registry", "dev app.py:registry --http :1"),
        (
            "dev --app=a.py --groups 2 --insecure",
            "start --data .raftoral --trust user --app=a.py --groups 2 --insecure",
        ),
        ("dev --data d --join h:1", "start --data d --trust user --join h:1"),
        ("repl --app a.py w.rwf --history run-1", "repl run-1 --on w.rwf --app a.py"),
    ],
)
def test_an_old_command_line_becomes_the_one_that_the_warning_names(
    old, new, capsys, monkeypatch
) -> None:
    """A current one is left as it is."""
    monkeypatch.delenv("RAFTORAL_TRUST", raising=False)
    assert rewrite_deprecated(old.split()) == new.split()
    assert (f"is deprecated; use `raftoral {new}`" in capsys.readouterr().err) == (old != new)


@pytest.mark.long
def test_an_old_script_of_the_debugger_keeps_its_commands_and_exit_codes(tmp_path, capsys) -> None:
    """`step` moves by events, `b` goes back, and `e` shows the last event."""
    history, script = str(GOLDEN / "rwf-order.rhx"), tmp_path / "steps.txt"
    script.write_text(
        "# walk\ns 2\nb\ne\np status order\nl 1\nd 1\nh charge\ngo end\nw\nq\nnonsense"
    )
    assert main(["repl", history, "--script", str(script)]) == 0
    out, err = capsys.readouterr()
    assert "is deprecated; use `raftoral debug" in err
    assert re.findall(r"^\S+:(\d+)> (\w+)", out, re.MULTILINE)[:3] == [
        ("1", "s"),
        ("3", "b"),
        ("2", "e"),
    ]
    assert "> e\nCellSet" in out
    script.write_text("step\nbreak 3\n")
    assert main(["repl", history, "--script", str(script)]) == 3
    assert "steps.txt:2: `break`" in capsys.readouterr().err
    other = tmp_path / "other.rwf"
    other.write_text(read_rhx(Path(history).read_bytes()).source.replace("received", "new"))
    script.write_text("goto end\n")
    assert main(["repl", str(other), "--history", history, "--script", str(script)]) == 1


@pytest.mark.long
def test_the_first_client_still_drives_a_node() -> None:
    """Its methods have their own arguments and results."""
    text = (
        "workflow w version 1 (n: int) -> int { signal go(by: int) await go as g return n + g.by }"
    )
    address = f"127.0.0.1:{free_port()}"
    with raftoral.BlockingNode(listen="127.0.0.1:0", http=address, groups=1, trust="user"):
        with pytest.deprecated_call(match="use raftoral.Client"):
            client = http.Client(f"http://{address}")
        with client:
            assert client.healthy()
            client.deploy(text, "w.rwf")
            assert client.start("w", {"n": 1}, id="r").status == "running"
            client.pause("r", "audit")
            client.resume("r")
            assert not client.show("r", wait_ms=10).ended
            client.signal("r", "go", {"by": 2})
            assert [*client.watch("r")][-1].result == client.wait("r").result == 3
            assert [each.id for each in client.runs("completed", version=1)] == ["r"]
            events = http.history_of(client.history_body("r")).events
            assert len(events) == len([*client.follow("r")]) == len(client.history("r").events)
            client.put_schedule("s", "w", [1], when="0 3 * * *", zone="UTC")
            client.pause_schedule("s", "later")
            assert client.trigger_schedule("s")
            client.drop_schedule("s")
            assert client.schedules() == []


@raftoral.durable("pinned", version=2, since=2)
def pinned() -> raftoral.Flow[None]:
    """Wait."""
    yield from raftoral.Sleep("1h")


@pytest.mark.long
def test_a_version_beside_a_function_of_another_is_ignored_with_a_warning() -> None:
    """The function's own version causes none."""
    with raftoral.BlockingNode(raftoral.Registry(workflows=[pinned]), listen="127.0.0.1:0") as node:
        node.start_run(pinned.at(2), id="same", version=2)
        with pytest.deprecated_call(match="pass the name 'pinned'"):
            node.start_run(pinned.at(2), id="other", version=1)
        with pytest.deprecated_call(match="version=1 with the function of version 2"):
            node.put_schedule("s", pinned.at(2), when="0 3 1 1 *", zone="UTC", version=1)
        assert node.show("other").version == 2

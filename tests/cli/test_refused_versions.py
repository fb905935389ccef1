"""A new `.rwf` version that is known to compute with a wrong value is refused on every path."""

import re

import pytest

from raftoral import DefinitionRefused
from tests.cli.calls import library as library
from tests.runtime.virtual_node import compiled

pytestmark = pytest.mark.long

SLIPS = {
    "RWF0508": "let _x = n // 0",
    "RWF0509": "try { restart with (n: 1, reply: 0) } finally { log 1 }",
    "RWF0511": "for at in [1, 2] by at parallel limit 2 { await go as got where got.at == at }",
    "RWF0515": 'if reply["total"] == 0 { log n }',
}


def source(line):
    """Return a workflow with one statement."""
    return f"workflow w version 1 (n: int, reply: json) {{\n  signal go(at: int)\n  {line}\n}}\n"


@pytest.mark.parametrize("code", SLIPS)
def test_a_slip_needs_a_comment(library, code):
    """Once the version is deployed, its file deploys without one too."""
    plain = source(SLIPS[code])
    allowed = source(f"# raftoral: allow {code} because it is meant\n  {SLIPS[code]}")
    for command in ("check", "deploy"):
        status, printed = library.run(command, library.write(plain))
        assert (status, f"allow {code} because" in printed) == (1, True), printed
    with pytest.raises(DefinitionRefused, match=f"line 3: .*{code}"):
        library.node.deploy(plain)
    assert library.run("check", library.write(allowed))[0] == 0
    assert library.run("deploy", library.write(allowed))[0] == 0
    assert library.run("deploy", library.write(plain))[0] == 0
    library.node.deploy(plain)


def test_an_amendment_cannot_add_a_slip(library):
    """This one compares two documents, whose numbers may be spelt differently."""
    library.node.deploy(source("log n"))
    status, printed = library.run("amend", library.write(source("if reply == reply { log n }")))
    assert (status, "RWF0515" in printed) == (1, True)


def test_an_amendment_cannot_move_a_parameter(library):
    """Its deployed callers pass values by position, so `--breaking` is not enough."""
    library.node.deploy(tariff(1, "kilos: int, zone: int"))
    moved = library.write(tariff(1, "zone: int, kilos: int"))
    status, printed = library.run("amend", moved, "--breaking")
    assert (status, "has moved" in printed) == (1, True), printed


def test_the_node_checks_compiled_code_too(library):
    """A caller may have an older command, or none."""
    library.node.deploy(tariff(1, "kilos: int, zone: int"))
    deployed = library.node.definition("tariff", 1).meaning_hash
    with pytest.raises(DefinitionRefused, match="has moved"):
        library.node.amend(*compiled(tariff(1, "zone: int, kilos: int")), deployed)
    with pytest.raises(DefinitionRefused, match="RWF0515"):
        library.node.deploy_all(compiled(source(SLIPS["RWF0515"])))


def tariff(version, inputs="kilos: int, zone: int = 1", message="a: int, b: int"):
    """Return a version with parameters in its input and in a signal."""
    return (
        f"workflow tariff version {version} ({inputs}) {{\n  signal s({message})\n  await s\n}}\n"
    )


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"inputs": "kilos: int, tare: int = 0, zone: int = 1"}, "input: zone has moved"),
        ({"message": "b: int, a: int"}, "signal s: a has moved"),
    ],
)
def test_a_parameter_keeps_its_position(library, change, text):
    """A new one may follow the others."""
    library.node.deploy(tariff(1))
    moved = tariff(2, **change)
    status, printed = library.run("deploy", library.write(moved))
    assert (status, text in printed) == (1, True), printed
    with pytest.raises(DefinitionRefused, match=re.escape(text)):
        library.node.deploy(moved)
    assert library.run("deploy", library.write(moved), "--breaking")[0] == 0
    library.node.deploy(f"# raftoral: allow RWF0709 because callers use names\n{tariff(3)}")
    library.node.deploy(tariff(4, "kilos: int, zone: int = 1, tare: int = 0"))


APP = """
from pydantic import BaseModel, ConfigDict, SecretStr
from raftoral import Registry, activity

class Quote(BaseModel):
    model_config = ConfigDict(extra="allow")
    cents: int
    rebate: int

class Login(BaseModel):
    user: str
    password: SecretStr

@activity("quote")
def quote() -> Quote: ...

@activity("login")
def login() -> Login: ...

registry = Registry.of(quote, login)
"""


@pytest.mark.parametrize(
    ("activity", "fields", "text"),
    [
        ("quote", "cents: int", ""),
        ("quote", "cents: int, discount: int = 0", "`result.rebate` is ignored"),
        ("quote", "cents: int, tax: int", "has no field `tax`"),
        ("login", "user: string", "secret `password`"),
    ],
)
def test_a_result_that_would_not_arrive_is_refused(library, activity, fields, text):
    """A comment can allow each, so none keeps a node from running a deployed version."""
    declaration = f"activity {activity}() -> R timeout 5s\n"
    rest = f"record R {{ {fields} }}\nworkflow w version 1 () {{ compute {activity}() }}\n"
    app = library.write(APP, ".py")
    status, printed = library.run("check", library.write(declaration + rest), "--with", app)
    assert (status, text in printed) == (bool(text), True), printed
    allowed = f"# raftoral: allow RWF0708 because it arrives\n{declaration}{rest}"
    assert library.run("check", library.write(allowed), "--with", app)[0] == 0

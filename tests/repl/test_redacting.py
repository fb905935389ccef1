"""What `export --redact` leaves of values of each type, and of what the code made of them."""

import re
import stat
import sys
from dataclasses import dataclass
from datetime import date, datetime, time
from enum import Enum, IntEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Literal, TypedDict

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ReceiveSignal,
    Registry,
    Sleep,
    Update,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.runtime.history.rhx import read_rhx, write_rhx
from raftoral.testing import World, replay
from tests.runtime.virtual_node import compiled


class Blood(Enum):
    """Has text values."""

    FIRST = "group-a"
    SECOND = "group-b"


class Stage(IntEnum):
    """Has no member with the value of a dummy number."""

    EARLY = 20
    LATE = 30


class Contact(TypedDict):
    """Is stored as a plain map."""

    phone: str


@dataclass
class Patient:
    """Has fields whose types reject arbitrary digits."""

    born: date
    seen: datetime
    wakes: time
    blood: Blood
    stage: Stage
    ward: Literal["general", "oncology"]
    contact: Contact
    address: IPv4Address
    doses: dict[str, int]
    visits: dict[date, tuple[int, int]]
    rooms: dict[int, Blood]


@activity("print")
def print_form(name: str) -> bytes:
    """Echo a secret in bytes."""
    return f"form of {name}".encode()


@activity("check", raises="Unknown")
def check(name: str) -> None:
    """Fail with a transformed secret."""
    raise WorkflowFailed("Unknown", name.upper(), {"initials": name[:3]})


@durable
def admit(patient: Patient, name: str):
    """Pass secrets to activities and to the handler of an update."""

    def respond(number: str) -> str:
        if number.startswith("X"):
            raise WorkflowFailed("NoMember", number.lower())
        return f"{number.lower()} for {name.lower()}"

    yield from Compute("print", print_form, name)
    try:
        yield from Compute("check", check, name)
    except WorkflowFailed:
        yield from Update("member", str, respond)
    return patient.born.year


@durable
def split(name: str):
    """Fail on the dummy value."""
    yield from Sleep("1s")
    return name.index("A")


@pytest.fixture
def export(raftoral, monkeypatch):
    """Return a function that exports a run with some names redacted, and returns the output and the file."""
    monkeypatch.setitem(sys.modules, Path(__file__).stem, sys.modules[__name__])

    def call(world, names):
        Path("all.rhx").write_bytes(write_rhx(world.exported()))
        output = raftoral(f"repl all.rhx --app {__file__}", f"export safe.rhx --redact {names}")
        safe = Path("safe.rhx")
        return output, safe.read_bytes() if safe.exists() else None

    return call


def admitted():
    """Return a world with a completed run of `admit`."""
    patient = Patient(
        date(1981, 2, 3),
        datetime.fromisoformat("2019-04-05T06:07:08"),
        time(6, 45),
        Blood.SECOND,
        Stage.LATE,
        "oncology",
        {"phone": "555-0199"},
        IPv4Address("192.0.2.77"),
        {"Insulin": 4, "Warfarin": 5},
        {date(2020, 6, 7): (1, 2), date(2021, 6, 7): (3, 4)},
        {40417: Blood.SECOND, 40418: Blood.FIRST},
    )
    world = World(Registry(workflows=[admit], activities=[print_form, check]), real=True)
    world.choose = lambda _name, function: function
    world.start("admit", [patient, "Ann Lee"])
    world.update("run", "member", "XQ-4711")
    world.update("run", "member", "AB-0815")
    world.run()
    return world


def test_values_of_every_type_and_the_keys_of_maps_are_redacted(export):
    """Only the key that a `TypedDict` needs stays, and the output says so."""
    output, data = export(admitted(), "patient")
    secrets = "1981 2019 06:45 group-b oncology 555-0199 192.0.2 Insulin Warfarin 2020-06 40417"
    for secret in secrets.encode().split():
        assert secret in Path("all.rhx").read_bytes()
        assert secret not in data
    assert "stay, since the code needs them: phone\n" in output
    replay("safe.rhx", admit)
    assert sys.platform == "win32" or stat.S_IMODE(Path("safe.rhx").stat().st_mode) == 0o600


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "secrets"),
    [
        ("member", ["XQ-4711", "xq-4711", "AB-0815", "ab-0815"]),
        ("name", ["Ann Lee", "ann lee"]),
        ("check", ["ANN LEE"]),
    ],
)
def test_responses_failures_and_bytes_are_redacted(export, names, secrets):
    """A handler may derive its response from the update, or from other values of the run."""
    _, data = export(admitted(), names)
    for secret in map(str.encode, secrets):
        assert secret in Path("all.rhx").read_bytes()
        assert secret not in data
    replay("safe.rhx", admit)


@pytest.mark.long
def test_an_error_on_a_dummy_value_is_named(export):
    """It is not blamed on a branch."""
    world = World(Registry(workflows=[split]), real=True)
    world.start("split", ["Ann"])
    world.run()
    output, data = export(world, "name")
    assert re.search(r"the code fails at event \d+ .*ValueError", output)
    assert data is None


def test_rwf_keeps_the_fields_of_records_and_replaces_cases_and_keys(export):
    """The source names every case, so only the events are searched."""
    source = """
        enum Test { Pending Positive(strain: string) Negative }
        record Chart { first: Test, second: Test, doses: map<string, int> }
        workflow admit version 1 (chart: Chart) -> Chart { return chart }
    """
    chart = {"first": "Negative", "second": ["Positive", {"strain": "x"}], "doses": {"Insulin": 4}}
    world = World(definitions=compiled(source))
    world.start("admit", [chart])
    world.run()
    _, data = export(world, "chart")
    events = b"".join(read_rhx(data).events)
    assert b"second" in events
    assert not [each for each in (b"Negative", b"Positive", b"Insulin") if each in events]


@durable
def echo(text: str):
    """Return the input."""
    yield from Sleep("1s")
    return text


@durable
def derive(name: str):
    """Get derived values back from an activity, a child and a reader of a checkpoint."""
    long = name.lower() * 500
    form = yield from Compute("print", print_form, long)
    assert form.endswith(long.encode())
    yield from Compute("public", print_form, "no secret")
    yield from CallWorkflow("child", echo, name.swapcase())
    yield from Checkpoint("parts", name.split("n", 1))
    return (yield from ReceiveSignal("seen", str))


@pytest.mark.long
def test_a_derived_value_is_redacted_where_it_comes_back(export):
    """That includes arguments that are recorded only as a digest."""
    world = World(Registry(workflows=[derive, echo], activities=[print_form]), real=True)
    world.choose = lambda _name, function: function
    world.start("derive", ["Ann Lee"])
    world.signal("run", "seen", "saw n Lee")
    world.run()
    _, data = export(world, "name")
    for secret in (b"ann lee", b"aNN lEE", b"saw n Lee"):
        assert secret in Path("all.rhx").read_bytes()
        assert secret not in data
    assert b"form of no secret" in data
    replay("safe.rhx", derive)

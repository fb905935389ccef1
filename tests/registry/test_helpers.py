"""The diff of two Python versions covers all that is hashed."""

import runpy
from dataclasses import replace

import pytest

from raftoral import BlockingNode, Client, Registry
from raftoral.api.access import Caller
from raftoral.codec import unpack_record
from raftoral.registry.definition import Definition, python_definition
from raftoral.registry.helpers import BATCH_BYTES_MAX, diff_lines, trim_helpers
from tests.harness.bench.processes import free_port

SOURCE = """\
from dataclasses import dataclass
from raftoral import Compute, durable
FEE = 5
@dataclass
class Bill:
    days: int = 14
    def total(self):
        return 2 * FEE
def greeting():
    return "Dear"
@durable
def m():
    yield from Compute("mail", "send", greeting(), Bill().total(), Bill().days)
"""


def stored(path, text):
    """Return the definition of a file's workflow, as read from a catalog."""
    path.write_text(text)
    return Definition.decode(python_definition(runpy.run_path(str(path))["m"]).encode())


def changes(old, new):
    """Return the lines that differ."""
    return [line for line in diff_lines(old, new)[2:] if line[0] in "+-"]


@pytest.mark.parametrize(
    ("was", "now"), [("Dear", "Hello"), ("FEE = 5", "FEE = 6"), ("2 *", "3 *"), ("14", "30")]
)
def test_the_diff_has_only_the_changed_line(tmp_path, was, now):
    """Of a function, a constant, a method or a field, although all have moved to another module."""
    old = stored(tmp_path / "old.py", SOURCE)
    removed, added = changes(old, stored(tmp_path / "new.py", SOURCE.replace(was, now)))
    assert was in removed
    assert now in added


def test_a_helper_without_stored_source_is_named(tmp_path):
    """It was deployed by release 0.5 or earlier, or is too long."""
    old = replace(stored(tmp_path / "old.py", SOURCE), helpers=b"")
    assert len(unpack_record(old.encode())) <= 9
    new = stored(tmp_path / "new.py", SOURCE.replace("Dear", "x" * 70_000))
    assert [line.partition(":")[0] for line in changes(old, new)] == [
        "-# old.greeting",
        "+# new.greeting",
    ]


def test_helpers_never_make_a_deploy_too_large(tmp_path):
    """As many as fit are kept."""
    large = replace(stored(tmp_path / "app.py", SOURCE), helpers=bytes(BATCH_BYTES_MAX // 3))
    assert [bool(each.helpers) for each in trim_helpers([large] * 4)] == [False, False, True, True]


def test_only_a_token_that_may_deploy_gets_the_helpers(tmp_path):
    """A constant may be a secret. The console redacts the definition itself, and the API its response."""
    definition, address = stored(tmp_path / "app.py", SOURCE), f"127.0.0.1:{free_port()}"
    registry = Registry(workflows=[runpy.run_path(str(tmp_path / "app.py"))["m"]])
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", http=address, groups=1
    ) as node:
        for scopes in (["read"], ["read", "values", "act"], ["read", "values", "operate"]):
            with Client(f"http://{address}", token=node.create_token(scopes)) as client:
                served = client.definition("m")
            assert served == definition
            for each in (served, Caller("token", (*scopes, "values")).redacted(definition)):
                assert (b"FEE = 5" in each.encode()) == ("operate" in scopes)

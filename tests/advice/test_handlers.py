"""After the edits that RPY28 advises, taken from its text, the handler runs."""

import re
import smtplib

import pytest

from raftoral import WorkflowFailed
from raftoral.registry.apps import load_workflows
from raftoral.testing import Takes, run
from tests.lint.advice import lint

PROGRAM = """
import smtplib
from raftoral import *

class Unknown(Exception):
    name: str

@activity("advice.work")
def work(): ...

@durable
def child():
    yield from ()
    raise Unknown

@durable
def w():
    try:
        yield from {}  # step
    except {} as error:
        return {}
"""
STEP = 'Compute("work", work)'
EDITS = {
    r"\..*": lambda code, advice: code.replace("  # step", f"{advice}  # step"),
    r"except .*": lambda code, advice: re.sub("except .*", advice, code),
    r"@durable.*": lambda code, advice: code.replace("@durable\ndef child", f"{advice}\ndef child"),
    r"error\..*": lambda code, advice: re.sub(r"return error\..*", f"return {advice}", code),
}
"""Where each form of advice goes."""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("step", "caught", "returned", "outcome"),
    [
        (STEP, "smtplib.SMTPException", "'ann'", smtplib.SMTPRecipientsRefused({})),
        (STEP, "PermissionError", "'ann'", PermissionError()),
        (STEP, "ConnectionResetError", "'ann'", ConnectionResetError()),
        (STEP, "OSError", "'ann'", ConnectionResetError()),
        (STEP, "TimeoutError", "'ann'", TimeoutError()),
        (STEP, "ExceptionGroup", "'ann'", ExceptionGroup("all", [KeyError()])),
        (f"{STEP}.timeout('1s')", "TimeoutError", "'ann'", Takes("1m", None)),
        (f"{STEP}.raises(KeyError)", "LookupError", "'ann'", IndexError()),
        (
            f"{STEP}.raises(Unknown)",
            "Unknown",
            "error.name",
            WorkflowFailed("Unknown", "", {"name": "ann"}),
        ),
        ('CallWorkflow("child", child)', "Unknown", "'ann'", None),
    ],
)
def test_the_handler_runs(step, caught, returned, outcome, tmp_path):
    """The edited program passes the lint too."""
    code, file = PROGRAM.format(step, caught, returned), tmp_path / f"handler_{tmp_path.name}.py"
    file.write_text(code)
    [found] = [each for each in lint(file) if each.code == "RPY28"]
    for advice in re.findall("`(.*?)`", " ".join(found.help)):
        for form, edit in EDITS.items():
            code = edit(code, advice) if re.fullmatch(form, advice) else code
    file.write_text(code)
    assert not [each for each in lint(file) if each.severity == "error"]
    flows = {each.name: each for each in load_workflows(str(file))}
    mocks = {} if outcome is None else {"advice.work": outcome}
    assert run(flows["w"], mocks=mocks, children=[flows["child"]]).result == "ann"


MIXED = """
from raftoral import *

class Unknown(Exception): ...

@activity("advice.work", raises=(Unknown,))
def work(): ...

@durable
def child():
    yield from Compute("work", work)

@durable
def w():
    try:
        yield from Compute("first", "advice.first").raises(Unknown)
        yield from CallWorkflow("child", child)
    except Unknown:
        return "ann"
"""


def test_the_handler_runs_for_a_child_beside_a_step(tmp_path):
    """The child passes the error of its own step on."""
    file = tmp_path / "mixed_handler.py"
    file.write_text(MIXED)
    [found] = lint(file)
    [advice] = re.findall("`(@durable.*?)`", found.help[0])
    file.write_text(EDITS["@durable.*"](MIXED, advice))
    flows = {each.name: each for each in load_workflows(str(file))}
    mocks = {"advice.first": None, "advice.work": WorkflowFailed("Unknown")}
    assert run(flows["w"], mocks=mocks, children=[flows["child"]]).result == "ann"

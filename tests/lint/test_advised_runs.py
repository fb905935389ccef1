"""The programs that the lint and `raftoral explain` advise do not only pass the lint: they run."""

import inspect
import sys
from datetime import UTC, datetime
from types import ModuleType

import pytest

from raftoral import Registry, WorkflowFailed, testing
from raftoral.registry.apps import load_workflows
from tests.lint.advice import NAMES, flow
from tests.lint.advised_bodies import BODIES
from tests.lint.codes import PAGES, PRELUDE

ARGUMENTS = {
    "order": {"id": "o", "total": "1.50", "tags": ["new"], "weight": 1.0},
    "until": datetime(2030, 1, 1, tzinfo=UTC),
    "texts": ["a", "b"],
    "urls": ["a", "b"],
    "seen": [],
    "name": "EUR",
}
ACTIVITIES = "payments.charge mail.send shop.fetch cards.charge locks.take locks.free hotel.book"
MOCKS = dict.fromkeys(ACTIVITIES.split(), "done") | {"clock.offset": 1}

HEAD = PRELUDE.replace("import requests", "from raftoral import RESULT, Saga") + NAMES

PROGRAMS = [
    # The example of RPY32 needs a Django project.
    *((page.code, page.right) for page in PAGES if page.code != "RPY32"),
    *((part, flow(right)) for _, part, right in BODIES),
]
FAILURES = {"RPY26": "CardDeclined", "or fail it": "Name"}
"""The programs that fail on purpose."""
LOOPS = "RPY29", "respond or refuse first"
MESSAGES = {
    "RPY30": {"updates": [testing.Request("change", "High Street")]},
    "wait for a signal": {"signals": {"answer": "yes"}},
    "change a local": {"updates": [testing.Request("add", 1)]},
    "respond or refuse first": {"updates": [testing.Request("u", 1)]},
}


@pytest.mark.release
@pytest.mark.parametrize(("name", "program"), PROGRAMS, ids=[name for name, _ in PROGRAMS])
@pytest.mark.usefixtures("strict")
def test_the_advised_program_runs(name, program, tmp_path, monkeypatch):
    """To its end, or to its next generation."""
    for each in ("geometry", "geo"):
        monkeypatch.setitem(sys.modules, each, module := ModuleType(each))
        module.shortest, module.f = min, int
    (file := tmp_path / "advised.py").write_text(HEAD + program)
    monkeypatch.delitem(sys.modules, "advised", raising=False)
    [workflow] = load_workflows(str(file))
    Registry(workflows=[workflow])
    parameters = inspect.signature(workflow.function).parameters
    options = MESSAGES.get(name, {}) | ({"generations": 1} if name in LOOPS else {})
    given = {each: ARGUMENTS.get(each, "1") for each in parameters}
    tested = testing.run(workflow, input=given, mocks=MOCKS, **options)
    if name in FAILURES:
        with pytest.raises(WorkflowFailed) as failure:
            _ = tested.result
        assert failure.value.name == FAILURES[name]
    elif name in LOOPS:
        assert len(tested.continued) == 1
    else:
        assert tested.status == "completed"

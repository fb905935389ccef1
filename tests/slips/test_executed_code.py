"""Direct calls of activities, and the lint of the code that a strict test executes."""

import gc
import importlib
import sys
from contextlib import nullcontext
from textwrap import indent

import pytest

from raftoral import Registry, UsageError, pytest_plugin, testing
from raftoral.advice import slips
from raftoral.lint.check import check_paths
from raftoral.replay.slips.direct_calls import CALLS_PER_SITE_MAX, CHECKS_PER_SITE_MAX, check_caller

PLANTS = """
import functools, logging, time
from dataclasses import dataclass
from unittest.mock import Mock
from raftoral import activity
SENT = []
@activity("water")
def water(litres=1): SENT.append(litres)
@activity("mist")
async def mist(): pass
@activity("tend")
def tend(): water(); Plant().age()
def by_library(function): return Mock(side_effect=function)
class Pager(logging.Handler):
    def emit(self, record): water(); Plant().age()
LOG = logging.getLogger(__name__)
LOG.handlers = [Pager()]
@dataclass
class Plant:
    def age(self): return int(time.time() > 0)
    def allowed(self): return time.time()  # raftoral: allow RPY10 because it is only logged
    def __hash__(self): return hash(1)
    @property
    def is_dry(self): return time.time() > 0
    @functools.cache
    def cached(self): return time.time()
    @by_library
    def decorated(): return time.time()
    hook = by_library(lambda: time.time())
    rules = [lambda: 1, lambda: time.time()]
    @activity("prune")
    def prune(self): pass
class Leaf:
    def __del__(self): water(); time.time()
JOBS = {"water": water, "mist": mist, "tend": tend}
"""
FLOWS = """
from raftoral import *
from garden import plants
@durable
def bed():
    yield from Sleep("1s")
    return [each.age() for each in [plants.Plant()]]
@durable
def season():
    [plant] = [plants.Plant()]
    yield from Sleep("1s")
"""
FAKE = "import time\ndef age(self): return time.time()\n"


@pytest.fixture
def garden(tmp_path, monkeypatch):
    """Return a function that imports a project whose workflow ends with some lines."""

    def load(body, more=()):
        files = {"pyproject.toml": "", "garden/__init__.py": "", "garden/plants.py": PLANTS}
        files |= {"garden/flows.py": FLOWS + indent(body, "    "), **dict(more)}
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("garden.flows")

    yield load
    for name in [each for each in sys.modules if each.partition(".")[0] == "garden"]:
        del sys.modules[name]


def warnings_of(flows, **options):
    """Run the workflow to its end, and return its slips."""
    with slips.capture() as found:
        tested = testing.run(flows.season, real=True, children=[flows.bed], **options)
    assert tested.status == "completed"
    return found


@pytest.mark.filterwarnings("ignore:coroutine")
@pytest.mark.parametrize(
    ("body", "name"),
    [
        ('plants.JOBS["tend"]()', "tend"),
        ('plants.JOBS["mist"]()', "mist"),
        ("plant.prune()", "prune"),
        ("list(map(plants.water, [1]))", "water"),
    ],
)
def test_a_direct_call_is_refused_at_its_line(garden, body, name, request):
    """A run of an earlier release only warns. The calls that the activity makes itself are not reported."""
    flows = garden(body)
    with pytest.raises(UsageError, match=f"`{name}` is called directly.*allow RPY38 because"):
        warnings_of(flows)
    assert flows.plants.SENT == []
    request.getfixturevalue("earlier_rules")
    [slip] = warnings_of(flows)
    assert (slip.at.line, slip.workflow) == (FLOWS.count("\n") + 1, "season")
    assert f"`{name}` is called directly" in slip.message


@pytest.mark.usefixtures("earlier_rules")
def test_a_long_loop_is_checked_only_at_first(garden):
    """Each check reads the stack, which would park the run as slow code. Later lines and runs are checked."""
    flows = garden('for n in range(1000): plants.JOBS["water"](n)\nplant.prune()')
    assert len(warnings_of(flows)) == len(warnings_of(flows)) == CHECKS_PER_SITE_MAX + 1


@pytest.mark.usefixtures("earlier_rules")
def test_a_very_long_loop_is_not_even_counted(garden, monkeypatch):
    """Counting would triple the cost of each call. The next run is checked again."""
    flows = garden('for n in range(5000): plants.JOBS["water"](n)')
    calls = []

    def count(*args):
        calls.append(check_caller(*args))

    monkeypatch.setattr("raftoral.replay.effects.activities.check_caller", count)
    assert len(warnings_of(flows)) == len(warnings_of(flows)) == CHECKS_PER_SITE_MAX
    assert len(calls) == 2 * (CALLS_PER_SITE_MAX + 1)


@pytest.mark.usefixtures("earlier_rules")
def test_in_an_earlier_run_a_direct_call_goes_ahead_and_is_logged_once(garden, caplog, monkeypatch):
    """Without pytest, only the log has it."""
    monkeypatch.setattr(pytest_plugin, "sessions", [])
    flows = garden('for n in range(3): plants.JOBS["water"](n)')
    testing.run(flows.season)
    assert flows.plants.SENT == [0, 1, 2]
    assert caplog.text.count("called directly") == 1


@pytest.mark.long
@pytest.mark.parametrize("is_activity", [False, True])
def test_a_transactional_function_is_refused(garden, is_activity):
    """It needs no `@activity`."""
    from sqlalchemy import create_engine

    from raftoral import activity
    from raftoral.sqlalchemy import Transactions

    flows, engine = garden('plants.JOBS["sow"]()'), create_engine("sqlite://")
    sow = Transactions(engine).transactional(lambda _connection: None)
    flows.plants.JOBS["sow"] = activity("sow")(sow) if is_activity else sow
    with pytest.raises(UsageError, match="is called directly"):
        warnings_of(flows)
    engine.dispose()


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("plant.age(); plant.age()", "age"),
        ("plant.is_dry", "is_dry"),
        ("plant.cached()", "cached"),
        ("plant.decorated()", "decorated"),
        ("plant.rules[1]()", "<lambda>"),
        ('yield from CallWorkflow("bed", bed)', "age"),
        ('yield from Update("ask", handler=lambda _: plant.age())', "age"),
        (
            'yield from ForEach("all", [1], lambda _: Compute("w", plants.water, plant.age()))',
            "age",
        ),
        (
            'def steps(): yield from Compute("w", plants.water).undone_by(\n'
            '    lambda _: Compute("u", plants.water, plant.age()))\nyield from Saga(steps())',
            "age",
        ),
    ],
)
def test_a_strict_test_lints_what_ran(garden, body, name):
    """The message names the function, its line and the comment."""
    [slip] = warnings_of(garden(body), updates=[testing.Request("ask")] if "ask" in body else [])
    assert f"`Plant.{name}`, where `time.time` reads the clock" in slip.message
    assert "allow RPY10 because" in slip.message
    assert "time.time()" in PLANTS.splitlines()[slip.at.line - 1]
    assert (sys.getprofile(), gc.isenabled()) == (None, True)


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize(
    "body",
    [
        "plant.allowed(); {plant: 1}; plant.rules[0](); plant.hook()",
        'plants.LOG.error("dry"); plants.Leaf()',
        'yield from Compute("a", plants.JOBS["tend"])\nyield from Compute("b", plant.age)',
        "plants.tend()  # raftoral: allow RPY05 because it may repeat",
        'plants.JOBS["tend"]()  # raftoral: allow RPY38 because it may repeat',
    ],
)
def test_correct_code_passes(garden, body, tmp_path):
    """`lint --strict` accepts its comments too."""
    assert warnings_of(garden(body)) == []
    assert not check_paths([tmp_path]).reports


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize("module", ["conftest", "test_beds", "tests.fakes", "weather"])
def test_only_the_fakes_of_tests_are_exempt(garden, module):
    """The same function in the application is reported."""
    flows = garden("plant.age()", {f"garden/{module.replace('.', '/')}.py": FAKE})
    flows.plants.Plant.age = importlib.import_module(f"garden.{module}").age
    assert len(warnings_of(flows)) == (module == "weather")


def test_only_a_strict_test_with_the_lint_is_watched(garden, request):
    """That includes a bare world."""
    flows = garden("plant.age()")
    assert warnings_of(flows) == []
    request.getfixturevalue("strict")
    assert warnings_of(flows, registry=Registry(lint=False)) == []
    with slips.capture() as found:
        world = testing.World(Registry.of(flows.season), real=True)
        world.start("season", [])
        world.run()
    assert len(found) == 1


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize("tool", ["trace", "profile"])
def test_other_tools_keep_their_hooks(garden, tool, monkeypatch):
    """A debugger's does not interfere. Under a profiler's, the test says that the check was skipped."""
    flows, get, put = garden("plant.age()"), vars(sys)[f"get{tool}"], vars(sys)[f"set{tool}"]
    monkeypatch.setattr(pytest_plugin.sessions[-1], "notes", notes := set())
    before = get()
    put(hook := lambda *_: None)
    try:
        found, after = warnings_of(flows), get()
    finally:
        put(before)
    assert after is hook
    assert (len(found), len(notes)) == ((1, 0) if tool == "trace" else (0, 1))
    notes.clear()


@pytest.mark.parametrize("is_stand_in", [False, True])
def test_an_ignored_stand_in_is_refused(garden, is_stand_in):
    """The same method of another object is none."""
    from raftoral import activity

    flows = garden('yield from Compute("p", plant.prune)')
    registered = activity("prune")(lambda: None) if is_stand_in else flows.plants.Plant().prune
    with pytest.raises(UsageError, match="another function") if is_stand_in else nullcontext():
        warnings_of(flows, registry=Registry(activities=[registered]))

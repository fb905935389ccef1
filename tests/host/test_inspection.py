"""Inspecting the application's objects runs none of their code, and a decorator that is a proxy takes effect."""

import re

import pytest

from raftoral import Client
from tests.host.programs import Folder
from tests.runtime.cluster.releases import release_environment
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

TRIPWIRES = """
import importlib.util, sys, traceback, types
import django.utils.functional, werkzeug.local, wrapt

def touch(*_):
    if armed:
        with open("touched", "a") as file:
            traceback.print_stack(limit=7, file=file)
            print(file=file)
    raise AttributeError("it is not ready")

class Computed:
    __getattr__ = __eq__ = __hash__ = __bool__ = __len__ = __iter__ = __repr__ = __dir__ = __call__ = touch

class Intercepted:
    __getattribute__ = __call__ = touch

class Described:
    __class__ = __name__ = __self__ = __wrapped__ = __dict__ = property(touch)
    __call__ = touch

class Meta(type):
    __getattr__ = touch

class LazyModule(types.ModuleType):
    __getattribute__ = touch

armed = False
computed, intercepted, described, model = Computed(), Intercepted(), Described(), Meta("Model", (), {})
lazy, request = django.utils.functional.SimpleLazyObject(touch), werkzeug.local.LocalProxy(touch)
module, wrapped = LazyModule("requests"), wrapt.ObjectProxy(Computed())
sys.modules["lazily_imported"] = LazyModule("lazily_imported")
armed = True
"""
APP = """
from dataclasses import dataclass
import tripwires
from tripwires import computed, described, intercepted, lazy, model, module, request, wrapped
from raftoral import Checkpoint, Compute, Flow, ReceiveSignal, Registry, Update, activity, durable

@dataclass
class Order:
    count: int

Order.proxy = lazy
TABLE = {"handlers": (lazy, request, computed)}

@activity("double", idempotent=True, task=True)
def double(order: Order, default=None) -> int:
    return 2 * order.count if order else request.args

def unused(default=request):
    if default is None:
        lazy.method(), request(), tripwires.intercepted.attribute
    return TABLE, tripwires.described, computed, described, intercepted, lazy, model, module, request, wrapped

@durable
def flow(count: int) -> Flow[int]:
    yield from Checkpoint("count", count)
    if count == -1:
        unused()
    if count == 0:
        yield from Update("bump", int, lambda by: count + by)
        yield from ReceiveSignal("go", int)
    try:
        return (yield from Compute("double", double, Order(count)))
    finally:
        if count == -2:
            unused()
        assert count != -3

@durable
def fixed():
    return (yield from Compute("double", double, Order(1)))
"""
USES = """
import app
from raftoral import BlockingNode, Registry, testing

assert testing.run(app.flow, 2, real=True).result == 4
with BlockingNode(Registry.of(app), data=":memory:", listen="127.0.0.1:0") as node:
    assert (node.run(app.flow, 3), node.run(app.fixed)) == (6, 2)
"""
TEST = """
import app
from raftoral import testing

def test_flow():
    assert testing.run(app.flow, 2, real=True).result == 4
    testing.crash_at_every_event(app.flow, 2, real=True)
"""


@pytest.mark.release
def test_no_code_of_a_module_s_objects_runs(tmp_path):
    """Not in a registry, the lint, a node, a test, the release check, a command or the REPL."""
    folder = Folder(tmp_path, tripwires=TRIPWIRES, app=APP, uses=USES)
    folder.write(test_app=TEST)
    folder.run("uses.py")
    folder.run("-m", "pytest", "-p", "no:django", "-o", "raftoral_strict=true", "test_app.py")
    with folder.start(), Client(folder.url()) as client:
        client.start("flow", 0, id="waiting")
        client.start("flow", -3, id="bug")
        assert client.update("waiting", "bump", 2) == 2
        assert client.run("flow", 1, id="done") == 2
        until(lambda: client.show("bug").status == "parked")
        folder.env["RAFTORAL_NODE"] = folder.url()
        for words in (
            "lint app.py",
            "deploy app.py",
            "replay-check app.py histories --fetch",
            "history done --export done.rhx",
            "replay done.rhx --app app.py",
        ):
            folder.run("-m", "raftoral", *words.split())
    folder.write(app=APP.replace("    if count == 0", "    if count in (0, -4)"))
    with folder.start():
        assert "2 runs continue" in folder.read("stderr")
    folder.run(
        "-m",
        "raftoral",
        "repl",
        "app.py:flow",
        input="start 5\nlist\ngraph\nstep\nvars\nmock double 1\ncontinue\nquit\n",
        check=False,
    )
    assert folder.read("touched") == ""


def test_definitions_behind_proxies_are_still_found(tmp_path):
    """`--app FILE.py` finds them as before, and evaluates a lazy registry only if the file has nothing else."""
    app = """
    import wrapt
    from django.utils.functional import SimpleLazyObject
    from raftoral import Log, activity, durable

    traced = wrapt.decorator(lambda wrapped, _, args, kwargs: wrapped(*args, **kwargs))

    class Proxy:
        __class__ = property(lambda self: type(self.inner))
        def __init__(self, inner): self.inner = inner
        def __getattr__(self, name): return getattr(self.inner, name)

    @traced
    @traced
    @activity("twice")
    def twice(): ...

    @Proxy
    @activity("by_hand")
    def by_hand(): ...

    @traced
    @durable
    def flow():
        yield from Log("hello")
    """
    lazy = """
    import app as _app, raftoral
    from django.utils.functional import SimpleLazyObject
    registry = SimpleLazyObject(lambda: raftoral.Registry(workflows=[_app.flow]))
    """
    program = """
    from raftoral.registry.apps import load_app
    for file in ("app.py", "lazy.py"):
        registry = load_app(file)
        print(sorted(registry.activities), [*registry.workflows])
    """
    output = Folder(tmp_path, app=app, lazy=lazy, program=program).run("program.py").stdout
    assert output.splitlines() == ["['by_hand', 'twice'] [('flow', 1)]", "[] [('flow', 1)]"]


def test_a_lazy_registry_beside_a_workflow_draws_a_warning(tmp_path):
    """It is known by its name or by its factory, and no lazy object is evaluated."""
    app = """
    import wrapt
    from django.conf import settings
    from django.utils.functional import SimpleLazyObject
    from raftoral import Registry, durable

    @durable
    def flow():
        yield from ()

    registry, database = SimpleLazyObject(lambda: 1 / 0), SimpleLazyObject(lambda: 1 / 0)
    ask_land_registry = wrapt.decorator(lambda *_: None)(len)
    everything = SimpleLazyObject(lambda: Registry.of(1 / 0))
    """
    done = Folder(tmp_path, app=app).run("-W", "error", "-m", "raftoral", "check", "app.py")
    assert re.findall(r"write app.py:(\w+)", done.stderr) == ["registry", "everything"]


def test_the_guard_sees_through_a_tracing_proxy(tmp_path):
    """A library that instruments `time.time` does not make it deterministic."""
    program = """
    import time, wrapt
    from raftoral.registry.guard import guard_function

    now = wrapt.FunctionWrapper(time.time, lambda wrapped, _, args, kwargs: wrapped())
    guard_function(lambda: now())()
    """
    errors = Folder(tmp_path, program=program).run("program.py", check=False).stderr
    assert "RPY15: `time.time`" in errors


TAXED = """
import wrapt
from raftoral import Compute, ReceiveSignal, activity, durable, run_version

@wrapt.decorator
def _with_tax(wrapped, instance, args, kwargs):
    return wrapped(*args, **kwargs) + (20 if args[0] else 0)

DECORATORS = [_with_tax]
del _with_tax

@DECORATORS[0]
def price(count):
    return 100 * count

@activity("bill", idempotent=True)
def bill(amount: int) -> int:
    return amount

@durable
def quote(count: int):
    billed = yield from Compute("bill", bill, price(count))
    yield from ReceiveSignal("accepted", bool)
    return billed
"""
UNTAXED_FOR_OLD_RUNS = TAXED.replace("@durable\n", "@durable(version=2, since=1)\n").replace(
    "price(count))", "price(count) if run_version() >= 2 else price.__wrapped__(count))"
)
RELEASE_THAT_SKIPS_PROXIES = "fe7b4b3c"


@pytest.mark.release
def test_the_release_check_names_the_runs_that_a_kept_decorator_changes(tmp_path):
    """Release 1.0.0 skipped it. With `__wrapped__` for their version they continue, and new runs are right."""
    (tmp_path / "app").mkdir()
    folder = Folder(tmp_path / "app", app=TAXED)
    ours = folder.env
    folder.env = ours | release_environment(RELEASE_THAT_SKIPS_PROXIES, tmp_path / "old")
    with folder.start(), Client(folder.url()) as client:
        for name, count in (("changed", 1), ("same", 0)):
            client.start("quote", count, id=name)
            until(lambda name=name: "accepted" in repr(client.show(name)))
    folder.env = ours
    start = ("start", "--app", "app.py", "--data", "data", "--listen", "127.0.0.1:0")
    said = folder.run("-m", "raftoral", *start, "--http", "127.0.0.1:0", check=False).stderr
    assert said.count("run changed would not continue") == 1
    assert "run same" not in said
    assert "__wrapped__" in said
    folder.write(app=UNTAXED_FOR_OLD_RUNS)
    with folder.start(), Client(folder.url()) as client:
        client.start("quote", 1, id="new")
        for name, billed in (("changed", 100), ("same", 0), ("new", 120)):
            client.signal(name, "accepted", True)
            assert client.handle("quote", name).result(timeout=60) == billed

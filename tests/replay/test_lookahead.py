"""The look-ahead finds the waits with which a branch can end, and a built key fits a header."""

import contextlib
import dataclasses
import enum
import functools
import textwrap

import pytest

import raftoral
from raftoral import Compute, ForEach, Log, Parallel, Race, ReceiveSignal, Topic, Update  # noqa: F401 - for `_branch`
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.bytecode import evaluation
from raftoral.replay.bytecode.lookahead import last_inlets, may_end
from raftoral.replay.effects.base import Effect
from raftoral.replay.effects.branches import Group
from raftoral.replay.rules import CURRENT, RELEASE_2_0

NAME, PREFIX, SIGNALS = "global", "withdraw-", {"back": "withdraw", "on": "approve"}
MOVES = Topic("moves", str)


def step():
    """Return the effect at which the branches are suspended."""
    return Compute("step", "work")


def _last():
    yield from ReceiveSignal(NAME)


def _literal():
    yield from step()
    yield from raftoral.ReceiveSignal(
        "literal",
        bool,
    )
    yield from Log("done")


def _on_the_way():
    yield from step()
    yield from ReceiveSignal("early")
    yield from step()


def _in_a_loop(name="local"):
    while True:
        yield from step()
        if (yield from ReceiveSignal(name)):
            return


def _in_a_helper():
    yield from step()
    yield from _last()


def _either(is_topic=True):
    yield step()
    if is_topic:
        return (yield from ReceiveSignal(MOVES))
    return (yield Update("update"))


def _listen(name):
    yield from ReceiveSignal(name)


def _by_argument():
    yield from step()
    yield from _listen("argument")


def _followed():
    yield from _literal()
    yield from step()


@pytest.mark.parametrize(
    ("branch", "names"),
    [
        (_literal, {"literal"}),
        (_on_the_way, set()),
        (_in_a_loop, {"local"}),
        (_in_a_helper, {"global"}),
        (_either, {"moves", "update"}),
        (_by_argument, {"argument"}),
        (_followed, set()),
    ],
)
def test_only_a_last_wait_is_found(branch, names):
    """Its name may be a literal, a variable or a topic."""
    next(generator := branch())
    assert {each.name for each in last_inlets(generator)} == names


def _listen_for(*names, **others):
    yield from Race(None, *map(ReceiveSignal, names), **others)


def _note(text):
    yield from Log(text)


def _name_of(claim):
    return f"withdraw-{claim}"


def _shouted(claim):
    return f"withdraw-{claim}".upper()


def _chosen(claim):
    return "cancel" if PREFIX == "other" else _name_of(claim)


def _wait_for(name, limit="1h"):
    return ReceiveSignal(name).timeout(limit)


def _waits():
    yield ReceiveSignal("withdraw")
    yield ReceiveSignal("drop")


def _fill(waits):
    waits.append(ReceiveSignal("withdraw"))


def _logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return (yield from function(*args, **kwargs))

    return wrapper


@_logged
def _decorated(name):
    yield from ReceiveSignal(name)


def _recursive(count):
    yield from _recursive(count - 1) if count else ReceiveSignal("withdraw")


class Withdrawal(Effect):
    """Is an effect of the application's own."""

    def __iter__(self):
        """Wait."""
        return (yield from ReceiveSignal("withdraw"))


class Verb(enum.StrEnum):
    """Is a `str`."""

    WITHDRAW = "withdraw"


@dataclasses.dataclass
class Claim:
    """Is a branch's argument, and a step's result."""

    id: int = 7
    verb: str = "withdraw"

    @property
    def name(self):
        """Compute a name."""
        return f"{self.verb}-{self.id}"

    def withdrawn(self):
        """Wait."""
        yield from ReceiveSignal(f"withdraw-{self.id}")

    respond = withdrawn


def _branch(code):
    """Return a branch with this code after its first step, suspended at that step."""
    names = dict(globals())
    head = (
        "def branch(claim, text='7', verbs=('withdraw', 'drop')):\n    loaded = yield from step()\n"
    )
    exec(head + textwrap.indent(code, "    "), names)
    next(generator := names["branch"](Claim()))
    return generator


def _really_awaited(flow, result=None):
    """Run a generator and the branches of its groups, and yield the names that they wait for."""
    with contextlib.suppress(StopIteration):
        while True:
            effect = flow.send(result)
            result = Claim()
            if isinstance(effect, ReceiveSignal | Update):
                yield effect.name
            elif isinstance(effect, Group):
                for factory in effect.plan.factories:
                    yield from _really_awaited(factory())
            elif isinstance(effect, Compute) and effect.key == "fails":
                yield flow.throw(KeyError()).name


NAMES = {
    '"withdraw"': {"withdraw"},
    'f"withdraw-{text}"': {"withdraw-7"},
    'f"withdraw-{loaded.id}-now"': {"withdraw-*-now"},
    'f"{loaded.verb!s:>3}-7"': {"*-7"},
    "PREFIX + str(loaded.id)": {"withdraw-*"},
    '"withdraw-{}".format(loaded.id)': {"withdraw-*"},
    '"withdraw-%03d" % loaded.id': {"withdraw-*"},
    '"withdraw" if text else "drop"': {"withdraw", "drop"},
    '"withdraw" if loaded.verb == "withdraw" else f"drop-{loaded.id}"': {"withdraw", "drop-*"},
    'loaded.verb or "drop"': {"*", "drop"},
    "_name_of(loaded.id)": {"withdraw-*"},
    "_name_of(claim=text)": {"withdraw-7"},
    "_shouted(loaded.id)": {"*"},
    "_chosen(loaded.id)": {"cancel", "withdraw-*"},
    '"WITHDRAW".lower()': {"*"},
    "(PREFIX + text)[:8]": {"*"},
    'SIGNALS["back"]': {"withdraw"},
    "SIGNALS[loaded.verb and 'back']": {"withdraw", "approve"},
    "verbs[0]": {"withdraw", "drop"},
    "max(verbs)": {"*", "withdraw", "drop"},
    "Verb.WITHDRAW": {"withdraw"},
    "Verb.WITHDRAW.value": {"withdraw"},
    "Verb(loaded.verb)": {"*"},
    "claim.name": {"*"},
    "claim.verb": {"*", "withdraw"},
    "(lambda: PREFIX + text)()": {"withdraw-*", "withdraw-7"},
}
WAITS = [
    "yield from ReceiveSignal({})",
    "yield Update(name={})",
    "return (yield from raftoral.ReceiveSignal({}, set[int]).timeout('1h'))",
    "name = {}\nwait = ReceiveSignal(name)\nyield from wait\nyield from _note('done')",
    "yield from _listen({})",
    "yield from _wait_for({})",
    "yield from Race(None, step(), _listen({}))",
    "yield from Parallel(None, *[ReceiveSignal({}) for _ in range(2)])",
    "yield from Race(None, **{{key: _listen({}) for key in 'ab'}})",
    "waits = []\nwaits.append(ReceiveSignal({}))\nyield from Race('race', *waits)",
    "try:\n    yield from Compute('fails', 'work')\nexcept KeyError:\n    yield from ReceiveSignal({})",
    "with contextlib.nullcontext():\n    yield from ReceiveSignal({})",
]


@pytest.mark.parametrize("wait", WAITS)
def test_a_name_is_known_as_far_as_the_code_shows_it(wait):
    """And the name for which the branch then really waits is among those."""
    for name, expected in NAMES.items():
        found = last_inlets(generator := _branch(wait.format(name)))
        assert {each.name for each in found} == expected, name
        (real,) = {*_really_awaited(generator, Claim())}
        assert any(each.takes(real) for each in found), name


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("yield from Race(None, *(ReceiveSignal(each) for each in verbs))", {"withdraw", "drop"}),
        (
            "yield from ForEach(None, ['a', text], lambda it: _listen(f'w-{it}'))",
            {"w-a", "w-7"},
        ),
        ("yield from ForEach(None, verbs, ReceiveSignal).enough(1)", {"withdraw", "drop"}),
        (
            "def inner():\n    yield from ReceiveSignal('withdraw')\nyield from inner()",
            {"withdraw"},
        ),
        ("by_key = {}\nby_key['a'] = ReceiveSignal('w')\nyield from Race(None, **by_key)", {"w"}),
        ("yield from claim.withdrawn()", {"withdraw-*"}),
        ("yield from _recursive(3)", {"withdraw", "*"}),
        ("yield from _decorated('withdraw')", {"withdraw", "*"}),
        ("text = 'w'\nyield from ReceiveSignal(text)", {"w"}),
        ("text += 'w'\nyield from ReceiveSignal(text)", {"7", "*w"}),
        ("claim.verb = 'drop'\nyield from ReceiveSignal(claim.verb)", {"withdraw", "drop", "*"}),
        ("yield from _listen_for('withdraw')", {"withdraw"}),
        ("yield from functools.partial(_listen, 'withdraw')()", {"withdraw"}),
        ("claim.next = claim.withdrawn\nyield from claim.next()", {"withdraw-*", "*"}),
        (
            "n = {'a': {'b': 'x'}}\nn['a']['b'] = 'w'\nyield from ReceiveSignal(n['a']['b'])",
            {"x", "w"},
        ),
        ("yield from Race(None, *_waits())", {"withdraw", "drop", "*"}),
        ("yield from Claim(loaded.id).withdrawn()", {"withdraw-*"}),
        ("yield from getattr(claim, 'withdrawn')()", {"withdraw-*"}),
        # What cannot be followed may be any wait.
        ("yield from loaded.withdrawn()", {"*", "withdraw-*"}),
        ("yield from Withdrawal()", {"*"}),
        ("yield from loaded.respond()", {"*", "withdraw-*"}),
        ("waits = [step()]\n_fill(waits)\nyield from Race(None, *waits)", {"*"}),
        ("yield from getattr(loaded, 'withdrawn')()", {"*"}),
        ("waits = []\n_fill(waits)\nyield from Race(None, *waits)", {"*"}),
    ],
)
def test_no_wait_is_overlooked(code, expected):
    """However it is built."""
    found = last_inlets(generator := _branch(code))
    assert {each.name for each in found} == expected
    real = [*_really_awaited(generator, Claim())]
    assert real
    assert all(any(each.takes(name) for each in found) for name in real)


@pytest.mark.parametrize(
    "code",
    [
        "yield from Compute('a', 'work', [each for each in loaded.id]).retry(3)",
        "steps = [Compute(f'a{n}', 'work') for n in loaded.id]\nyield from Parallel(None, *steps)",
        "yield from ForEach(None, loaded.id, lambda each: step(), limit=2).tolerate()",
        "yield from ForEach(None, loaded.id, functools.partial(Compute, 'a', 'work'))",
        "yield from Parallel(None, *list(map(lambda each: step(), loaded.id)))",
        "yield from raftoral.Saga(_followed())",
        "yield from raftoral.RunRef(loaded.id).signal('withdraw')",
        "cell = yield from raftoral.Checkpoint('a', 1)\nyield from step()\nyield from cell.set(2)",
        "later = yield from raftoral.Callback()\nyield from later.wait()",
        "yield from raftoral.Sleep('1h') if loaded else step()",
    ],
)
def test_steps_are_no_waits(code):
    """Otherwise the signal that stops them would wait for the outbox, or for an unrelated message."""
    assert last_inlets(_branch(code)) == set()


def test_the_list_of_a_loop_that_is_under_way_is_known():
    """No instruction reads its variable again."""

    def branch():
        stages = [step, step]
        for stage in stages:
            yield from stage()

    next(generator := branch())
    assert last_inlets(generator) == set()


def test_wrappers_with_a_method_of_one_name_are_not_followed_in_every_order(monkeypatch):
    """That would stall the node."""
    names, scans, scan = dict(globals()), [], evaluation._methods_named
    monkeypatch.setattr(evaluation, "_methods_named", lambda *it: scans.append(1) or scan(*it))
    body = "    def run(self):\n        yield from step()\n        yield from self.inner.run()\n"
    exec("".join(f"class Stage{n}:\n{body}" for n in range(8)), names)
    exec("def branch():\n    yield from step()\n    yield from Stage0().run()", names)
    next(generator := names["branch"]())
    evaluator, scope = evaluation.Evaluator(), evaluation.Scope.of(generator.gi_frame)
    evaluator.ending(scope, scope.function.returns)
    assert (len(scans), evaluation.EXPRESSIONS_MAX - evaluator._expressions_left < 200) == (1, True)


def test_a_long_list_of_objects_is_followed_once():
    """Otherwise it would use up the evaluation's budget, and count as a wait for any message."""

    class Parcel:
        def ship(self):
            yield from step()

    def branch():
        parcels = [Parcel() for _ in range(6_000)]
        yield from step()
        for parcel in parcels:
            yield from parcel.ship()

    next(generator := branch())
    assert last_inlets(generator) == set()


def test_a_parallel_needs_a_message_for_each_of_its_waits():
    """But not after `enough`."""
    group = "yield from Parallel(None, ReceiveSignal('a'), step(), _listen('b'))"
    for option, needed in [("", {"a", "b"}), (".enough(1)", set())]:
        found = last_inlets(_branch(group + option))
        assert {each.name for each in found} == {"a", "b"}
        assert all({it.name for (it,) in each.beside} == needed for each in found)


def _withdrawable():
    yield from step()
    yield from ReceiveSignal("withdraw")
    raise ValueError


def test_a_wait_before_an_error_is_last_whatever_the_caller_would_do():
    """The error ends that too."""

    def branch():
        yield from _withdrawable()
        yield from step()

    next(generator := branch())
    assert {each.name for each in last_inlets(generator)} == {"withdraw"}


class _Query:
    def __get__(self, instance, owner):
        raise RuntimeError("no application context")


class _Order:
    query = _Query()


def _stored_name():
    return _Order.query.first()


def test_no_descriptor_of_a_class_runs():
    """The name is then unknown."""

    def branch():
        yield from step()
        yield from ReceiveSignal(_stored_name())

    next(generator := branch())
    assert {each.name for each in last_inlets(generator)} == {"*"}


def _forever():
    while True:
        yield from _last()
        yield from step()


def _twice():
    yield from _last()
    yield from raftoral.ReceiveSignal("second")


def _strict():
    if (yield from ReceiveSignal("note")):
        raise ValueError


def _strict_forever():
    while True:
        yield from _strict()


@pytest.mark.parametrize(
    ("branch", "can_end"),
    [
        (_last, True),
        (_forever, False),
        (_twice, True),
        (_strict_forever, True),
    ],
)
def test_only_a_loop_without_an_exit_never_ends(branch, can_end):
    """An error that the code raises is an end too."""
    next(generator := branch())
    assert may_end(generator) is can_end


def _key(path, rules=CURRENT, **fields):
    return ActivityContext("r", 0, path, 1, 1, rules=rules, **fields).idempotency_key


def test_built_keys_fit_a_header_and_stay_different():
    """Also those that differ only in their escapes, or beyond the limit."""
    long = "x" * 300
    paths = ["Müller", "M%C3%BCller", "a ", "a%20", "a", f"{long}1", f"{long}2", "ü" * 200]
    keys = [*map(_key, paths), _key("a", part="ü" * 200), _key(_key(f"{long}1")[4:])]
    assert len({*keys}) == len(keys)
    assert all(each.isascii() and each == each.strip() and len(each) <= 255 for each in keys)
    assert _key("pay[Miller & Sons]") == "r/0/pay[Miller & Sons]"


def test_explicit_keys_and_those_of_earlier_runs_stay():
    """A changed key would repeat the work."""
    assert (_key("Müller", RELEASE_2_0), _key("a", key="Müller")) == ("r/0/Müller", "Müller")

"""The look-ahead finds the waits with which a branch can end, and a built key fits a header."""

import enum

import pytest

import raftoral
from raftoral import Compute, Log, ReceiveSignal, Topic, Update
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.bytecode.lookahead import awaited_names, last_inlets, may_end
from raftoral.replay.rules import CURRENT, RELEASE_2_0

NAME, PREFIX, BY_CLAIM = "global", "withdraw-", {7: "withdraw-"}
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


def _formatted(claim=7):
    yield from step()
    yield from ReceiveSignal(f"withdraw-{claim}-now", int | None).timeout("1h")


def _added(claim="7"):
    yield from step()
    yield from Update("withdraw-" + claim + "-now")


def _by_method(claim=7):
    yield from step()
    yield from ReceiveSignal("withdraw-{}".format(claim))  # noqa: UP032


def _assigned(claim=7):
    yield from step()
    name = f"withdraw-{claim}"
    yield from ReceiveSignal(name)


def _built(claim=7):
    yield from step()
    wait = ReceiveSignal(PREFIX + str(claim))
    yield from wait


def _looked_up(claim=7):
    yield from step()
    yield from ReceiveSignal(BY_CLAIM[claim])


def _joined(claim="7"):
    yield from step()
    yield from ReceiveSignal("-".join(["withdraw", claim]))


def _name_of(claim):
    """Return a name."""
    return f"withdraw-{claim}"


def _for_helper(claim=7):
    yield from step()
    yield from _listen(f"withdraw-{claim}")


def _from_call():
    yield from step()
    yield from _listen(_name_of(7))


def _typed():
    yield from step()
    yield from ReceiveSignal("typed", list[int] | None).timeout("1h")


@pytest.mark.parametrize(
    ("branch", "prefixes"),
    [
        *((each, {"withdraw-"}) for each in (_formatted, _added, _for_helper)),
        *((each, {"withdraw-"}) for each in (_by_method, _assigned, _built, _from_call)),
        *((each, {""}) for each in (_looked_up, _joined)),
        *((each, set()) for each in (_typed, _literal, _by_argument, _in_a_loop, _either)),
    ],
)
def test_a_computed_name_is_known_by_its_prefix(branch, prefixes):
    """A name that is not computed has none."""
    next(generator := branch())
    assert {each.name for each in last_inlets(generator) if each.is_prefix} == prefixes


class Names(enum.Enum):
    """Is no `str`."""

    NOTE = "note"


def _elsewhere(claim=7):
    yield from ReceiveSignal(f"go-{claim}")
    yield from ReceiveSignal(Names.NOTE.value)
    yield from _joined()


def test_an_unknown_name_is_none_that_the_code_awaits_elsewhere():
    """Otherwise an early or a repeated signal would delay a cancel."""
    next(generator := _elsewhere())
    (inlet,) = {each for each in last_inlets(generator) if each.is_prefix and not each.name}
    inlet = inlet._replace(others=awaited_names(generator))
    assert [*map(inlet.takes, ["go-7", "note", "withdraw-7"])] == [False, False, True]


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
    assert {each.name for each in last_inlets(generator) if each.is_prefix} == {""}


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

"""Without the scope ``values`` a caller gets whole names, paths and states, and none of a run's data."""

from __future__ import annotations

import pickle
import time
from dataclasses import dataclass, field, is_dataclass, replace
from decimal import Decimal
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    durable,
    errors,
)
from raftoral.api.app import ENDPOINTS
from raftoral.codec import pack, unpack
from raftoral.interface import views
from raftoral.interface.park_codes import park_code
from raftoral.interface.peer_records import read_response, to_map
from raftoral.interface.secrecy import Mark, Public
from raftoral.machines.records.runs import NOBODY_YET
from raftoral.raft.membership import ConfChangeError
from raftoral.runtime.redaction import marks_of, redact, redact_error

SECRET = "card-4111"
ODD = "bank: Declined (EU)"


def classes_in(hint: Any, found: set[type]) -> set[type]:
    """Add the dataclasses that a type refers to."""
    if is_dataclass(hint) and hint not in found:
        found.add(hint)
        parts = get_type_hints(hint).values()
    else:
        parts = get_args(hint)
    for part in parts:
        classes_in(part, found)
    return found


RESULTS: set[type] = set()
for _each in (*vars(views).values(), *(endpoint.response for endpoint in ENDPOINTS)):
    classes_in(_each, RESULTS)
EACH_RESULT = pytest.mark.parametrize(
    "kind", sorted(RESULTS, key=lambda kind: kind.__name__), ids=lambda kind: kind.__name__
)


def example(hint: Any, text: str, inside: tuple[type, ...] = ()) -> Any:
    """Return a value with `SECRET` in every field that is not public, and ``text`` in the others."""
    outer, parts = get_origin(hint) or hint, get_args(hint)
    if is_dataclass(hint):
        hints, marks = get_type_hints(hint), marks_of(hint)
        texts = {name: text if mark is Mark.PUBLIC else SECRET for name, mark in marks.items()}
        return hint(**{name: example(hints[name], texts[name], (*inside, hint)) for name in marks})
    if outer is Literal:
        return parts[0]
    if outer is dict:
        return {text: example(parts[1], text, inside)}
    if parts:
        inner = [example(each, text, inside) for each in parts[:1] if each not in inside]
        return outer(inner) if outer in (list, tuple) else next(iter(inner), None)
    return {int: 7, float: 7.0, bool: True, bytes: text.encode()}.get(hint, text)


@pytest.mark.sampled
@EACH_RESULT
def test_every_field_of_a_result_is_marked(kind: type) -> None:
    """Annotate a new field with `Public` or `Secret` of `raftoral.interface.secrecy`."""
    assert [name for name, mark in marks_of(kind).items() if mark is None] == []


@pytest.mark.sampled
@EACH_RESULT
def test_no_secret_field_is_left_and_public_ones_are_whole(kind: type) -> None:
    """At any depth, whatever punctuation a name has."""
    full = example(kind, ODD)
    hidden = redact(full)
    assert SECRET not in repr(hidden)
    for name, mark in marks_of(kind).items():
        is_rewritten = (kind, name) == (views.WarningView, "text")
        if mark is Mark.PUBLIC and SECRET not in repr(getattr(full, name)) and not is_rewritten:
            assert getattr(hidden, name) == getattr(full, name) or "WarningView" in repr(full)


def test_what_has_no_mark_is_hidden() -> None:
    """Also in a class that redaction has never seen; a bare value is an error."""

    @dataclass
    class New:
        name: Public[str]
        note: str
        more: list[str] = field(default_factory=list)

    assert redact([New("a", SECRET, [SECRET])]) == [New("a", "", [])]
    for bare in (SECRET, {"a": SECRET}, [SECRET]):
        with pytest.raises(TypeError, match="marked fields"):
            redact(bare)


def test_sentences_are_written_from_the_fields_that_are_left() -> None:
    """Text that an earlier release stored has no fields, so none of it is shown."""
    warning = views.WarningView("run_stuck", "warning", f"run a: b stops: {SECRET}", run="a: b")
    assert redact(warning).text == "run a: b is stuck on this node"
    check = views.CheckView("live", 1, "does not fit: x", 2, 9, False, SECRET)
    stored = f"{check.stored()}\n{check.stored()[:-5]}"
    assert views.checks_of(stored) == [check]
    new = views.DefinitionView("w", 2, "rwf", "", check=check.line, replays=[check])
    assert redact(new).check == check.line.removesuffix(f": {SECRET}")
    assert views.checks_of(f"{check.line}\n4111\n[1]") == []
    assert redact(replace(new, replays=[])).check == ""


@pytest.mark.parametrize(("reason", "blocked"), [(NOBODY_YET, False), (SECRET, True)])
def test_a_run_that_only_lacks_a_node_is_not_blocked(reason: str, blocked: bool) -> None:
    """Also if the view is from another node, or redacted."""
    code = park_code(reason, is_refused=True)
    view = views.RunView("a", "w", 1, "parked", 1, 0, 0, 1, 1, reason=reason, park_code=code)
    received = read_response(views.RunView, to_map(view))
    assert [each.blocked for each in (view, received, redact(received))] == [blocked] * 3


# ------------------------------------------------------------------ errors
ERRORS = [
    *(kind("one: two") for kind in errors.message_only_errors().values()),
    *(kind("one: two").quoting(f"{SECRET}: x") for kind in errors.message_only_errors().values()),
    ConfChangeError("defined elsewhere"),
    errors.NotLeader(),
    errors.NotLeader(3),
    errors.WorkflowFailed(ODD),
    errors.UpdateRefused(ODD, SECRET, {SECRET: Decimal("1.50")}, attempts=3, where=SECRET),
    errors.NonDeterminismError("r", 0, SECRET, SECRET),
]


@pytest.mark.sampled
@pytest.mark.parametrize("error", ERRORS, ids=lambda error: error.code)
def test_an_error_crosses_whole_and_is_redacted_by_field(error: errors.RaftoralError) -> None:
    """The same class, message and attributes arrive; redaction keeps the class and the explanation."""
    again = errors.from_fields(unpack(pack(errors.to_fields(error))))
    assert (type(again), str(again)) == (type(error), str(error))
    assert (again.explanation, again.quoted) == (error.explanation, error.quoted)
    assert vars(again) | {"_parts": None} == vars(error) | {"_parts": None}
    hidden = redact_error(again)
    assert type(hidden) is type(error)
    assert str(hidden).startswith(error.explanation)
    assert SECRET not in f"{hidden!r} {vars(hidden)} {errors.to_fields(hidden)}"


def test_a_message_from_an_earlier_release_is_hidden_whole_if_it_may_quote_a_run() -> None:
    """It has no fields. Errors that never quote a run stay readable."""
    for code in ("run_conflict", "run_parked", "query_failed", "non_determinism"):
        error = errors.from_fields({"code": code, "message": SECRET})
        assert str(error) == SECRET
        assert SECRET not in str(redact_error(error))
    ended = errors.from_fields({"code": "run_ended", "message": "run a has ended"})
    assert str(redact_error(ended)) == "run a has ended"


def test_a_quoting_error_survives_a_process_pool() -> None:
    """Applications pass errors between processes."""
    again = pickle.loads(pickle.dumps(errors.RunParked("parked").quoting("why")))
    assert (str(again), again.explanation, again.quoted) == ("parked: why", "parked", "why")


# ------------------------------------------------------------------ on a node
@activity("charge")
async def charge(card: str) -> str:
    """Fail with a name that has punctuation."""
    raise WorkflowFailed(ODD, f"{card} was declined")


@durable
def pay(card: str) -> Flow[str]:
    """Keep trying."""
    return (yield from Compute("charge (EU): a", charge, card).retry(9, first="1h", longest="1h"))


@durable("pay", version=2, since=2)
def pay_otherwise(card: str) -> Flow[str]:
    """Wait instead, so that no run of version 1 fits."""
    return (yield from ReceiveSignal(card, str))


@pytest.mark.long
def test_a_reader_sees_names_and_states_whole() -> None:
    """In a run, a list, a stream and the errors of requests."""
    registry = Registry(workflows=[pay, pay_otherwise], activities=[charge])
    with (
        BlockingNode(
            registry, data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1
        ) as node,
        Client(node.node.url, token=node.create_token("read,act,operate")) as reader,
    ):
        node.start(pay.at(1), SECRET, id="p")
        while not any(each.error for each in node.show("p").attempts):
            time.sleep(0.01)
        assert SECRET in node.show("p").waiting_for
        (attempt,) = reader.show("p").attempts
        assert (attempt.error, attempt.error_name) == (ODD, ODD)
        for view in (reader.show("p"), reader.list()[0], next(reader.watch("p"))):
            assert view.waiting_for == f"compute {attempt.path} = charge"
            assert SECRET not in repr(view)
        assert "charge (EU): a" in attempt.path
        with pytest.raises(errors.RunConflict, match=SECRET):
            node.migrate("p", 2)
        with pytest.raises(
            errors.RunConflict, match="p is not compatible with pay version 2: the reason needs"
        ) as refused:
            reader.migrate("p", 2)
        assert SECRET not in f"{refused.value} {vars(refused.value)}"
        with pytest.raises(errors.RunConflict, match="run p is running; only a run that failed"):
            reader.retry("p")
        reader.terminate("p", reason=SECRET)
        with pytest.raises(errors.RunEnded, match=r"run p has ended: it is terminated$"):
            reader.pause("p")


def refuse(amount: int) -> int:
    """Reject every update."""
    raise WorkflowFailed("HTTP: 409", "taken: twice", {"amount": Decimal("19.90")})


@durable
def book() -> Flow[int]:
    """Wait for an update that is accepted."""
    return (yield from Update("choose", int, refuse))


@pytest.mark.long
def test_a_refused_update_reaches_a_client_with_its_fields() -> None:
    """The name may have a colon, and details keep their types."""
    anywhere = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    with (
        BlockingNode(Registry(workflows=[book]), data=":memory:", groups=1, **anywhere) as node,
        Client(node.node.url, token=node.create_token("all")) as client,
        Client(node.node.url, token=node.create_token("act")) as blind,
    ):
        node.start(book, id="b")
        found = []
        for caller in (node, client, blind):
            with pytest.raises(errors.UpdateRefused) as refused:
                caller.update("b", "choose", 1)
            found.append((refused.value.name, refused.value.message, refused.value.details))
    whole = ("HTTP: 409", "taken: twice", {"amount": Decimal("19.90")})
    assert found == [whole, whole, ("HTTP: 409", "the reason needs the scope values", {})]

"""`except` catches a step's failure by the class that the step declares."""

import copy
import enum
import pickle
import shutil
import smtplib
from abc import ABCMeta
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr

from raftoral import (
    CallWorkflow,
    Compute,
    ForEach,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.replay import rules
from raftoral.replay.declared_errors import as_declared
from raftoral.replay.effects.activities import error_names
from raftoral.replay.errors.failures import as_application_error, attempt_failure, run_failure
from raftoral.testing import crash_at_every_event, run


class Reason(enum.Enum):
    """Is stored as its value."""

    EXPIRED = "expired"


@dataclass
class Card:
    """Is stored as a map."""

    last: str
    limit: Decimal


class PaymentError(ValueError):
    """A base above the declared class."""

    provider = "bank"

    def advice(self):
        """Read a constant and a stored attribute."""
        return f"call the {self.provider} about {self.code}"


class CardDeclined(PaymentError):
    """Has attributes of each kind."""

    code: str
    reason: Reason
    card: Card
    pin: SecretStr
    token = None

    def __init__(self, code, *, token="secret"):
        super().__init__("the bank declined")
        self.code, self.token, self.pin = code, token, SecretStr("1234")
        self.reason, self.card = Reason.EXPIRED, Card("42", Decimal("1.50"))


class CardStolen(CardDeclined):
    """A subclass of the declared class."""


@activity("declared.charge", raises=(CardDeclined,))
def charge(card):
    """Fail."""
    raise (CardStolen if card == "stolen" else CardDeclined)("51")


@durable
def pay(card: str):
    """Catch each class."""
    try:
        try:
            int(card == "x")
            yield from Compute("charge", charge, card)
        except ValueError:
            return "no number"
    except CardStolen:
        return "stolen"
    except CardDeclined as error:
        return [error.code, error.reason is Reason.EXPIRED, str(error.card.limit), error.advice()]


def caught(error, *raises, is_listed=True):
    """Return what a workflow gets for an activity's error."""
    failure = as_application_error(attempt_failure(error), 1)
    return as_declared(failure, error_names(raises, "raises"), is_listed=is_listed)


def test_the_handler_runs_with_the_stored_attributes():
    """Also after a crash at any event. The handler for a base above the declared class does not run."""
    expected = ["51", True, "1.50", "call the bank about 51"]
    assert run(pay, "card", mocks={charge: CardDeclined("51")}).result == expected
    assert run(pay, "stolen", mocks={charge: CardStolen("43")}).result == "stolen"
    crash_at_every_event(pay, "card", mocks={charge: CardDeclined("51")})


def test_a_run_under_earlier_rules_parks_before_its_handler_is_missed(monkeypatch):
    """It would get a plain failure."""
    monkeypatch.setitem(rules._BY_NUMBER, rules.CURRENT.number, rules.RELEASE_2_0)
    with pytest.raises(UsageError, match="handler for `CardDeclined` would miss"):
        run(pay, "card", mocks={charge: CardDeclined("51")})


@durable(raises=(CardDeclined,))
def child(card: str):
    """Pass the step's error on."""
    yield from Compute("charge", charge, card)


def booking(card):
    """Have something to compensate."""
    yield from Compute("book", "declared.book").compensate("declared.free")
    yield from Compute("charge", charge, card)


@durable
def through(way: str):
    """Meet the error in one of several ways."""
    try:
        if way == "child":
            yield from CallWorkflow("child", child, "card")
        elif way == "saga":
            yield from Saga(booking("card"))
        elif way == "group":
            yield from ForEach("all", ["card"], lambda card: Compute("charge", charge, card))
        else:
            yield from Compute("named", "declared.charge", "card").raises("CardDeclined")
    except* (CardStolen, CardDeclined) as group:
        code = group.exceptions[0].code
    return code


@pytest.mark.parametrize("way", ["child", "saga", "group", "name"])
def test_the_class_survives_each_way_to_the_handler(way):
    """`except*` and a tuple match it too."""
    mocks = {charge: CardDeclined("51")}
    if way == "saga":
        mocks |= {"declared.book": 1, "declared.free": None}
    assert run(through, way, mocks=mocks, children=[child]).result == "51"


def test_a_failure_that_is_raised_again_is_stored_as_before():
    """The class adds nothing to the history."""
    plain = caught(CardStolen("43"))
    for attempts in (0, 1):
        declared = caught(CardStolen("43"), CardDeclined)
        declared.attempts = plain.attempts = attempts
        assert run_failure(declared, rules.CURRENT) == run_failure(plain, rules.CURRENT)


@pytest.mark.parametrize("name", ["token", "pin"])
def test_an_attribute_that_was_not_stored_has_no_default(name):
    """The class's `token = None` is not the value that the activity had."""
    error = caught(CardDeclined("51"), CardDeclined)
    with pytest.raises(AttributeError, match=f"`{name}` was not stored with this CardDeclined"):
        getattr(error, name)
    assert "1234" not in repr(vars(error))


Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Transfer(BaseModel):
    """Its plain data differs in each field."""

    cents: Cents
    iban: Annotated[str, PlainSerializer(lambda _: "****")] = "DE89"
    bic: str = Field("none", exclude=True)


class Wire(BaseModel):
    """Could be read as a `Transfer` that was renamed."""

    cents: int


class Rejected[T](Exception):
    """Stores what it is given."""

    refundable = True
    why: T
    transfer: Transfer
    either: Reason | str
    fee: Cents
    anything: object

    def __init__(self, **attributes):
        vars(self).update(attributes)


class CardRejected(Rejected[Reason]):
    """Binds the type of `why`."""


EXACT = {
    "transfer": Transfer(cents=5, iban="FR14", bic="COBA"),
    "why": Reason.EXPIRED,
    "either": Reason.EXPIRED,
    "fee": 500,
}


@activity("declared.reject", raises=(CardRejected,))
def reject():
    """Fail."""
    raise CardRejected(**EXACT)


@durable(raises=(CardRejected,))
def rejecting(way: str):
    """Raise the error, or pass on that of a step."""
    if way == "own":
        raise CardRejected(**EXACT)
    yield from Compute("reject", reject)


@durable
def refunding(way: str):
    """Report what the handler reads."""
    try:
        yield from Compute("a", reject) if way == "step" else CallWorkflow("a", rejecting, way)
    except CardRejected as error:
        return [repr({name: getattr(error, name) for name in EXACT}), error.details["transfer"]]


@pytest.mark.parametrize("way", ["step", "own", "passed"])
def test_an_attribute_arrives_exactly(way):
    """No validator or serializer runs on it, and `details` has plain data."""
    result = run(refunding, way, mocks={reject: CardRejected(**EXACT)}, children=[rejecting]).result
    assert result == [repr(EXACT), {"cents": 500, "iban": "****"}]


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (Rejected(anything=Transfer(cents=5)), "anything"),
        (Rejected(why=Reason.EXPIRED), "why"),
        (Rejected(transfer=Wire(cents=5)), "transfer"),
        (Rejected(transfer=Card("42", Decimal(1))), "transfer"),
        (Rejected(transfer=Transfer(cents=5, iban="x" * 150_000), fee="x" * 150_000), "transfer"),
        (WorkflowFailed("Rejected", details={"transfer": {"cents": 500}}), "transfer"),
        (WorkflowFailed("Rejected", details={"anything": Transfer(cents=5)}), "anything"),
    ],
)
def test_an_attribute_that_would_change_is_refused(error, name):
    """Its class is not declared, or only its plain data is stored."""
    with pytest.raises(AttributeError, match=rf"error\.details\['{name}'\]"):
        getattr(caught(error, Rejected), name)


def test_a_constant_does_not_stand_in_for_what_the_instance_had():
    """No method of the class assigns it."""
    assert caught(Rejected(), Rejected).refundable
    with pytest.raises(AttributeError, match="`refundable` was not stored"):
        _ = caught(Rejected(refundable=False), Rejected).refundable


def test_a_child_may_change_an_error_before_it_passes_it_on():
    """Its parent reads no earlier value."""
    error = caught(Rejected(fee=1, transfer=Transfer(cents=5)), Rejected)
    error.transfer.bic = "COBA"
    error.fee, error.refundable = 2, False
    failure = as_application_error(run_failure(error, rules.CURRENT))
    passed = as_declared(failure, error_names([Rejected], "raises"), is_listed=False)
    assert (passed.fee, hasattr(passed, "refundable")) == (2, False)
    assert passed.transfer == Transfer(cents=5, bic="COBA")


def test_a_run_of_2_0_stores_no_attributes():
    """A node of that release must write the same bytes."""
    failure = attempt_failure(CardRejected(**EXACT, refundable=False), rules=rules.RELEASE_2_0)
    assert failure[4].keys() <= {"classes", "traceback", "kinds"}


registered = []


class Registering(Exception):
    """Has hooks that need what its constructor got."""

    def __init_subclass__(cls):
        registered.append(cls)

    def __new__(cls, first, second):
        """Need both arguments."""
        return super().__new__(cls)

    def __str__(self):
        return f"{self.args[0]}!"

    def __len__(self):
        return 0

    def __getattr__(self, name):
        return self.args[5] if name == "extra" else object.__getattribute__(self, name)


@dataclass(frozen=True)
class Frozen(Exception):
    """Forbids assignments."""

    code: int


class Slotted(KeyError, metaclass=ABCMeta):
    """Has its own layout, and a metaclass."""

    __slots__ = ("code",)
    code: int


class Missing(FileNotFoundError):
    """Has the layout of `OSError`."""


class Refusal(WorkflowFailed):
    """Is a failure already."""


@pytest.mark.parametrize(
    ("error", "declared", "above"),
    [
        (Registering(1, 2), Registering, ()),
        (Frozen(1), Frozen, ()),
        (Slotted("k"), Slotted, LookupError),
        (Missing(2, "gone"), Missing, OSError),
        (Missing(2, "gone"), OSError, ()),
        (smtplib.SMTPRecipientsRefused({}), smtplib.SMTPException, OSError),
        (UnicodeDecodeError("ascii", b"x", 0, 1, "bad"), UnicodeDecodeError, ValueError),
        (Refusal("Refusal", "no"), Refusal, ()),
    ],
)
def test_any_class_catches_and_none_of_its_code_runs(error, declared, above):
    """The failure prints, compares and copies as a plain one."""
    failure, plain = caught(error, declared), caught(error)
    assert {type(error), declared, WorkflowFailed} <= {*type(failure).__mro__}
    assert not isinstance(failure, above)
    assert (str(failure), f"{failure}", failure.name) == (str(plain), str(plain), plain.name)
    assert failure
    assert failure in {failure}
    assert not hasattr(failure, "extra")
    assert not hasattr(failure, "errno")
    failure.add_note("seen")
    for copied in (copy.deepcopy(failure), pickle.loads(pickle.dumps(failure))):
        assert (str(copied), copied.details) == (str(plain), plain.details)
    assert not registered
    assert not Registering.__subclasses__()


def test_a_class_that_python_treats_specially_gives_a_plain_failure():
    """A generator would turn a `StopIteration` into a `RuntimeError`."""
    for error in (StopIteration(), ExceptionGroup("all", [KeyError()])):
        assert type(caught(error, type(error))) is WorkflowFailed


def test_a_stored_failure_follows_its_class_through_an_edit():
    """After a move, its name decides. After a renaming, a subclass with the old name does."""
    moved = type("CardDeclined", (Exception,), {"__module__": "shop.errors"})
    assert isinstance(caught(CardDeclined("51"), moved), moved)
    renamed = type("Declined", (Exception,), {})
    assert not isinstance(caught(CardDeclined("51"), renamed), renamed)
    old = type("CardDeclined", (renamed,), {})
    assert isinstance(caught(CardDeclined("51"), renamed), old)


def test_a_namesake_does_not_catch():
    """A `best_effort` step raises errors that it does not declare."""
    namesake = type("ConnectionError", (Exception,), {"__module__": "library"})
    assert type(caught(ConnectionError(), namesake, is_listed=False)) is WorkflowFailed


def test_declaring_exception_makes_no_base_catch():
    """`except ValueError` still guards only the workflow's own code."""
    assert type(caught(CardDeclined("51"), Exception)) is WorkflowFailed


def stored(*classes):
    """Return a failure whose classes may be gone."""
    return WorkflowFailed(classes[0].rpartition(".")[2], classes=classes)


def test_a_subclass_and_the_class_of_a_best_effort_step_may_move():
    """The same handler runs as before."""
    raises = error_names([CardDeclined], "raises")
    moved_subclass = stored("gone.CardStolen", f"{__name__}.CardDeclined")
    assert isinstance(as_declared(moved_subclass, raises, is_listed=True), CardStolen)
    moved = stored("tests.gone.CardDeclined")
    assert isinstance(as_declared(moved, raises, is_listed=False), CardDeclined)


def test_no_constant_of_a_base_stands_in_for_that_of_a_class_that_is_not_loaded():
    """Another process, which has loaded it, may have read another value."""
    failure = stored("bank.SoftDeclined", f"{__name__}.CardDeclined")
    error = as_declared(failure, error_names([CardDeclined], "raises"), is_listed=True)
    with pytest.raises(AttributeError, match=r"bank\.SoftDeclined, and that class is not loaded"):
        _ = error.provider


class Order:
    """Has a nested error."""

    class DoesNotExist(Exception):
        """Has the bare name of another."""


class Customer:
    """Has one too."""

    class DoesNotExist(Exception):
        """Is not raised."""


class Error(Exception):
    """Has the bare name of a library's error."""


@activity("declared.copy", raises=(shutil.Error,))
def copy_file():
    """Fail."""
    raise shutil.SameFileError


@activity("declared.task", raises=(CardDeclined,), task=True)
def charge_task():
    """Fail."""
    raise CardDeclined("51")


@durable(raises=(Order.DoesNotExist, Customer.DoesNotExist, Error))
def lookup(copies: bool):
    """Raise an error of its own, or pass on that of a step."""
    if copies:
        yield from Compute("copy", copy_file)
    raise Order.DoesNotExist


@durable
def parent(way: str):
    """Name the handler that a child's failure reaches."""
    try:
        if way == "task":
            yield from CallWorkflow("task", charge_task.task)
        yield from CallWorkflow("child", lookup, way == "library")
    except Customer.DoesNotExist, Error:
        return "wrong"
    except Order.DoesNotExist:
        return "nested"
    except CardDeclined:
        return "task"
    except WorkflowFailed:
        return "library"


@pytest.mark.parametrize("way", ["nested", "library", "task"])
def test_a_childs_failure_reaches_only_the_handler_of_its_own_class(way):
    """A namesake does not catch it."""
    assert run(parent, way, real=True, children=[lookup, charge_task.task]).result == way


def test_a_mock_may_give_only_the_name():
    """`raises` matches it by that name, so `except` does too."""
    error = caught(WorkflowFailed("CardDeclined", "no", {"code": "05"}), CardDeclined)
    assert isinstance(error, CardDeclined)
    assert error.code == "05"


@pytest.mark.parametrize("declared", ["CardDeclined", CardDeclined])
def test_a_failure_that_has_only_a_name_reaches_the_handler(declared):
    """Also if the step declares only that name. No base catches it."""

    @durable
    def named():
        try:
            yield from Compute("charge", "declared.named").raises(declared)
        except CardDeclined as error:
            return error.code

    mock = WorkflowFailed("CardDeclined", "no", {"code": "05"})
    assert run(named, mocks={"declared.named": mock}).result == "05"
    assert not isinstance(caught(mock, declared), ValueError)

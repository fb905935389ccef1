"""A guess with the habits of another engine gets the error that it always had, which names our form."""

import inspect
import traceback
import typing

import pytest

import raftoral
import raftoral.testing
from raftoral import (
    AsyncClient,
    CallWorkflow,
    Client,
    Compute,
    ForEach,
    InvalidInput,
    Saga,
    Sleep,
    UsageError,
    activity,
    durable,
)
from raftoral.advice.suggestions import FORMS, guided
from raftoral.cli import main
from raftoral.cli.shared.options import parse_seconds
from raftoral.registry.calls import why_arguments_mismatch
from raftoral.replay.slips.advice import advice_for


@activity
def send(text: str) -> None:
    """Do nothing."""


@durable
def welcome(name: str):
    """Take one step."""
    yield from Compute("hello", send, name)


def failure_of(guess):
    """Return the type and the printed text of the error of a statement."""
    names = {name: getattr(raftoral, name) for name in dir(raftoral)}
    with Client("http://127.0.0.1:1") as node, pytest.raises(Exception) as caught:
        exec(guess, names | globals() | {"node": node})
    return caught.type, "".join(traceback.format_exception_only(caught.value))


@pytest.mark.parametrize(
    ("guess", "kind", "form"),
    [
        ("from raftoral import NonRetryableError", ImportError, "raises=Declined"),
        ("from raftoral import sleep", ImportError, "did you mean `Sleep`"),
        ("from raftoral.testing import TestEnvironment", ImportError, "testing.run("),
        ("raftoral.RunNotFound", AttributeError, "`UnknownRun`"),
        ("activity(max_retries=3)", TypeError, ".retry(3)"),
        ("activity(acks_late=True)", TypeError, "takes name, process, queue"),
        ("Registry().activity(bind=True)", TypeError, "current_attempt()"),
        ("durable('a', cron='@daily')", TypeError, "put_schedule"),
        ("Registry(raftoral)", TypeError, "Registry.of(module"),
        ("Registry.of(workflows=[welcome])", TypeError, "by position"),
        ("Queue('mails', limit=2)", TypeError, "takes name, concurrency"),
        ("RetryPolicy(max_attempts=3)", TypeError, ".retry(3)"),
        ("ReceiveSignal('a', timeout='1d')", TypeError, '.timeout("2d")'),
        ("Parallel([])", UsageError, "*branches"),
        ("Parallel([Sleep('1s')])", AttributeError, "*branches"),
        ("Parallel('a', Sleep('1s'), limit=2)", UsageError, "ForEach("),
        ("Worker('url', activities=[send])", TypeError, "Registry.of"),
        ("welcome.delay('Ann')", AttributeError, "node.start(workflow"),
        ("send.apply_async()", AttributeError, "function.task"),
        ("node.get_workflow_handle('a')", AttributeError, "node.handle("),
        ("node.cancell('a')", AttributeError, "did you mean `cancel`"),
        ("node.handle(welcome, 'a').get()", AttributeError, ".result()"),
        ("node.status('a')", TypeError, "show(id)"),
        ("node.start_run(welcome, countdown=5)", TypeError, 'delay="60s"'),
        ("node.put_schedule('a', welcome, cron='@daily')", TypeError, "when="),
        ("node.start(welcome.function('Ann'))", InvalidInput, "`start(welcome, ...)`"),
        ("node.put_schedule('a', welcome.function, when='@daily')", InvalidInput, "`@durable`"),
        ("raftoral.testing.run(welcome.function('Ann'))", InvalidInput, "was called"),
        ("BlockingNode(port=7480)", TypeError, "`http=`"),
        ("Client(api_key='secret')", TypeError, "takes url, timeout, patience, token"),
    ],
)
def test_an_error_names_our_form(guess, kind, form):
    """Without a row in the table, it has the known keywords or a similar name."""
    raised, text = failure_of(guess)
    assert raised is kind
    assert form in text


@pytest.mark.parametrize(
    ("guess", "form"),
    [
        (lambda: Sleep(seconds=1), 'Sleep("10s")'),
        (lambda: Saga(), "Saga(helper())"),
        (lambda: Compute("a", send, "").retry(max_attempts=2), ".retry(3, first="),
        (lambda: ForEach("a", [], print, concurrency=2), "takes key, items, body, by, limit"),
        (lambda: CallWorkflow("a", welcome.function("Ann")), 'CallWorkflow("key", workflow, ...)'),
    ],
)
def test_in_workflow_code_the_advice_stands_beside_the_message(guess, form):
    """The code can read the message, so that stays."""
    with pytest.raises((TypeError, UsageError)) as caught:
        guess()
    assert form in advice_for(caught.value, str(caught.value))
    assert form not in str(caught.value)


def test_an_option_among_the_arguments_of_a_step_is_recognised():
    """An activity may have a parameter of that name."""
    assert ".timeout(" in why_arguments_mismatch(send.function, 1, ["timeout"])
    assert ".timeout(" not in why_arguments_mismatch(lambda text, timeout: 0, 0, ["timeout"])


def test_probes_for_missing_names_still_work():
    """The table accepts no word."""
    client = AsyncClient("http://127.0.0.1:1")
    probed = {"raftoral": raftoral, "node": client, "Workflow": welcome, "Activity": send}
    for place, word in FORMS:
        assert place not in probed or not hasattr(probed[place], word)
    assert inspect.iscoroutinefunction(AsyncClient.start_run)


def test_an_error_inside_a_function_gets_no_note():
    """Only a call that does not fit is a guess."""

    @guided
    def workflow():
        raise TypeError("inside")

    with pytest.raises(TypeError) as caught:
        workflow()
    assert not hasattr(caught.value, "__notes__")


def test_config_names_a_misspelt_variable(monkeypatch, capsys):
    """It is the command with which one looks for a setting that has no effect."""
    monkeypatch.setenv("RAFTORAL_RETENSION", "1d")
    assert main(["config"]) == 0
    assert "did you mean RAFTORAL_RETENTION?" in capsys.readouterr().err


def test_a_duration_is_taken_for_seconds(monkeypatch):
    """Elsewhere a number is refused for lacking a unit, so both are natural guesses."""
    monkeypatch.setenv("RAFTORAL_STOP_GRACE", "1m")
    assert raftoral.settings()["stop_grace"] == 60
    assert (
        raftoral.Worker(
            raftoral.Registry.of(send), "http://127.0.0.1:1", stop_grace="1m"
        ).stop_grace
        == 60
    )
    assert AsyncClient(timeout="1m").http.timeout == 60
    assert raftoral.Node(takeover_after="1m").config.takeover_after.total_seconds() == 60
    assert [parse_seconds(each) for each in ("1m", "1.5", 2.0)] == [60, 1.5, 2]
    assert main(["nodes", "leave", "--timeout", "soon"]) == 2


def test_a_row_of_an_orm_is_told_to_pass_its_key():
    """The general advice, to use a model, would mislead."""
    from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

    class Base(DeclarativeBase): ...

    class Customer(Base):
        __tablename__ = "customers"
        id: Mapped[int] = mapped_column(primary_key=True)

    with Client("http://127.0.0.1:1") as client, pytest.raises(InvalidInput, match="primary key"):
        client.start("welcome", Customer(id=1))


@pytest.mark.parametrize("in_branch", [False, True])
def test_workflow_code_reads_the_released_text_for_a_row(in_branch):
    """A live run may have passed that text to a step."""

    class Row:
        __mapper__ = None

    def refusal():
        try:
            yield from Compute("send", "send", Row())
        except Exception as error:
            return str(error)

    @raftoral.durable("notify")
    def notify():
        if in_branch:
            return (yield from raftoral.Parallel("all", refusal()))[0]
        return (yield from refusal())

    text = raftoral.testing.run(notify).result
    assert "`Row` cannot be stored; use a dataclass, a model or the like, or say" in text


def test_the_advice_leaves_introspection_and_mixins_working():
    """A later base class may have a ``__getattr__`` too."""

    class Defaults:
        def __getattr__(self, name):
            return f"no {name}"

    class Handle(raftoral.Run, Defaults): ...

    @durable
    def wait():
        yield from Sleep("1s")

    assert Handle(None, "r").colour == "no colour"
    assert {name: getattr(wait, name) for name in dir(wait)}["name"] == "wait"
    for method in (raftoral.Run.result, Client.run, AsyncClient.run):
        assert "timeout" in typing.get_type_hints(method)
    assert "data" in inspect.getfullargspec(raftoral.Node).kwonlyargs


def test_an_activity_as_the_body_of_a_loop_is_not_called():
    """Its work would be unrecorded, and done again at every replay."""
    sent = []

    @activity("remind")
    def remind(to: str) -> None:
        sent.append(to)

    @durable
    def remind_all():
        yield from ForEach("all", ["ann", "bob"], remind)

    with pytest.raises(UsageError, match="not the activity remind; write `lambda item: Compute"):
        raftoral.testing.run(remind_all)
    assert not sent


def test_a_helper_that_is_declared_as_an_activity_is_still_a_body():
    """Its steps are recorded."""

    @activity("delayed")
    def delayed(number):
        yield from Sleep("1s")
        return number

    @durable
    def delay_all():
        return (yield from ForEach("all", [1, 2], delayed))

    assert raftoral.testing.run(delay_all).result == [1, 2]


def test_a_policy_in_place_of_a_number_of_attempts_names_the_method_for_it():
    """Other engines take a policy there."""
    with pytest.raises(TypeError, match="with_policy"):
        Compute("a", "send").retry(raftoral.RetryPolicy(3))

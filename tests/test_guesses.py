"""A natural mistake gets an error that says what to write."""

import io
import traceback
from unittest.mock import MagicMock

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
    Sleep,
    UsageError,
    activity,
    durable,
)
from raftoral.cli import main
from raftoral.cli.shared.options import parse_seconds
from raftoral.replay.calls.oversized_calls import explain
from raftoral.replay.display.advice import advice_for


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
        exec(guess, names | globals() | {"node": node, "MagicMock": MagicMock})
    return caught.type, "".join(traceback.format_exception_only(caught.value))


@pytest.mark.parametrize(
    ("guess", "kind", "form"),
    [
        ("node.start(welcome.function('Ann'))", InvalidInput, "`start(welcome, ...)`"),
        ("node.put_schedule('a', welcome.function, when='@daily')", InvalidInput, "`@durable`"),
        ("raftoral.testing.run(welcome.function('Ann'))", InvalidInput, "was called"),
        ("activity(retries=3)", TypeError, "`Compute(...).retry(3)`"),
        ("activity(retry=3)(print)", UsageError, "`Compute(...).retry(3)`"),
        ("durable(cron='@daily')", TypeError, "`nightly = Schedule("),
        ("Schedule('a', 'w', when='@daily')", UsageError, "`schedule = Schedule(...)`"),
        ("Schedule('a', welcome, cron='@daily')", TypeError, "`when` takes a cron expression"),
        ("node.put_schedule('a', welcome, cron='@daily')", TypeError, "`when` takes a cron"),
        ("node.start_run(welcome, countdown=3)", TypeError, "labels, delay, start_at"),
        ("send.delay('a')", AttributeError, "`node.start(function.task, ...)`"),
        ("send.task", AttributeError, "is no task"),
        ("welcome.apply_async()", AttributeError, "`node.start(function, ...)`"),
        ("node.execute_workflow(welcome)", AttributeError, "`run` or `start`"),
        ("node.handle(welcome, 'a').get()", AttributeError, "`result()`"),
        ("node.schedule(welcome, cron='@daily')", TypeError, "`put_schedule("),
        ("node.cancel('a', force=True)", TypeError, "Its parameters are id"),
        ("RetryPolicy(maximum_attempts=3)", TypeError, "attempts, first, longest"),
        ("node.status('a')", TypeError, "`show(id)`"),
        ("Compute('a', MagicMock())", UsageError, "`mocks={function: result}`"),
    ],
)
def test_an_error_names_our_form(guess, kind, form):
    """The workflow was called, its bare function was passed, or another library's form was used."""
    raised, text = failure_of(guess)
    assert raised is kind
    assert form in text


@pytest.mark.parametrize(
    ("guess", "form"),
    [
        (lambda: CallWorkflow("a", welcome.function("Ann")), 'CallWorkflow("key", workflow, ...)'),
    ],
)
def test_in_workflow_code_the_advice_stands_beside_the_message(guess, form):
    """The code can read the message, so that stays."""
    with pytest.raises((TypeError, UsageError)) as caught:
        guess()
    assert form in advice_for(caught.value, str(caught.value))
    assert form not in str(caught.value)


@pytest.mark.parametrize(
    ("guess", "form"),
    [
        ("ForEach('a', [], print, concurrency=2)", "`.limit(...)`"),
        ("Compute('a', 'b').start_to_close(1)", "`.deadline(...)`"),
        ("Saga()", ".compensate(undo"),
    ],
)
def test_the_advice_for_an_effect_lists_what_it_offers(guess, form):
    """A parked run shows it beside the error."""
    with pytest.raises((TypeError, AttributeError)) as caught:
        exec(guess, {name: getattr(raftoral, name) for name in dir(raftoral)})
    assert form in advice_for(caught.value, str(caught.value))


def test_config_names_a_misspelt_variable(monkeypatch, capsys):
    """It is the command with which one looks for a setting that has no effect."""
    monkeypatch.setenv("RAFTORAL_RETENSION", "1d")
    assert main(["config"]) == 0
    assert "did you mean RAFTORAL_RETENTION?" in capsys.readouterr().err


def test_an_empty_data_folder_is_refused(tmp_path):
    """As a path, it would be the working directory."""
    (tmp_path / "node.toml").write_text('data = ""')
    with pytest.raises(UsageError, match=r"data in .*node\.toml must be a folder"):
        raftoral.settings(tmp_path / "node.toml")


def test_the_debugger_opens_a_source_whose_suffix_is_in_capitals(tmp_path, capsys, monkeypatch):
    """`raftoral test` takes that file too."""
    (tmp_path / "w.RWF").write_text("workflow w version 1 () -> int { return 42 }\n")
    monkeypatch.setattr("sys.stdin", io.StringIO("new w()\n"))
    assert main(["repl", str(tmp_path / "w.RWF")]) == 0
    assert "completed 42" in capsys.readouterr().out


def test_too_large_arguments_are_named_despite_an_undefined_annotation():
    """The class may be imported only for type checkers."""

    def store(text: str, log: Logger = None):  # noqa: F821
        """Take a large argument."""

    error = explain(Compute("a", store, "text"), raftoral.LimitExceeded("too large"))
    assert "argument `text`" in str(error)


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

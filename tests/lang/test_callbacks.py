"""The value of a callback is checked when it is sent, and a test completes each of several callbacks."""

import pytest

from raftoral import Registry
from raftoral.codec import pack
from raftoral.errors import InvalidInput
from raftoral.lang.compile import Source, compile_source
from raftoral.machines.commands import CompleteCallback
from raftoral.registry.definition import rwf_definition
from raftoral.registry.loader import Loader
from raftoral.registry.screening import Screening
from raftoral.replay.history import CallbackOpened
from raftoral.runtime.control.retry.refusals import explain_own_failure
from raftoral.testing import run_trial
from tests.lang.worlds import world

OPEN = "callback c: int timeout 1d"
WAIT = f"{OPEN} await c"


def compiled(text):
    """Return a program that has no errors."""
    program = compile_source(Source("test.rwf", text))
    assert not program.has_errors, program.diagnostics
    return program


def send(body, value, screening=None):
    """Return the stored form of a value for the callback `c` of a workflow with this body."""
    text = f"record R {{ manual: bool = false }} workflow w version 1 () {{ {body} }}"
    definition = rwf_definition(compiled(text).units[0])
    return Loader(Registry()).checked_mail(definition, "callback", "c", value, screening=screening)


def waiting():
    """Return a world whose run awaits a callback, and the token."""
    made = world(f"workflow w version 1 () -> int {{ {WAIT} as n return n }}")
    made.run(until=lambda: any(isinstance(each, CallbackOpened) for each in made.events()))
    return made, made.events()[-1].token


def test_a_refused_value_leaves_the_token_valid():
    """The holder can send a corrected one."""
    made, token = waiting()
    with pytest.raises(InvalidInput, match="callback c: expected int, not the text 'four'"):
        made.complete(token, "four")
    made.complete(token, 4)
    made.run()
    assert made.result() == 4


def test_a_refused_retry_names_a_value_that_no_node_has_checked():
    """The code has no bug, and a fork helps."""
    made, token = waiting()
    made.propose(CompleteCallback(token, True, pack("four")))
    made.run()
    reason = explain_own_failure("run", made.events())
    assert "a value of another type" in reason
    assert "`raftoral fork run --at 1`" in reason


@pytest.mark.parametrize(
    "body",
    [
        f'try {{ {WAIT} }} catch Timeout {{ log "late" }}',
        f"try {{ sleep 1s }} catch BadResult {{ {WAIT} }}",
        f'{OPEN} race {{ on c {{ log "done" }} after 1h {{ log "late" }} }}',
        f"for x in [1, 2] parallel limit 1 {{ {WAIT} }}",
    ],
)
def test_another_type_is_refused(body):
    """Nothing around the `await` handles `BadResult`."""
    assert send(body, 4) == 4
    with pytest.raises(InvalidInput, match="takes int"):
        send(body, "four")


@pytest.mark.parametrize(
    "body",
    [
        OPEN,
        f'{OPEN} try {{ await c }} catch BadResult {{ log "bad" }}',
        f'try {{ {WAIT} }} catch {{ log "bad" }}',
        f"for x in [1, 2] parallel tolerate 1 {{ {WAIT} }}",
        f"parallel {{ branch a {{ {WAIT} }} branch b {{ callback c: string await c }} }}",
    ],
)
def test_a_value_that_the_workflow_can_handle_is_accepted(body):
    """Programs may rely on getting `BadResult`."""
    assert send(body, "four") == "four"


def test_a_misspelt_field_is_refused_and_another_is_a_warning_for_a_program():
    """The message omits the keys of maps."""
    body, value = "callback c: map<string, R> await c", {"secret": {"origin": True}}
    problem = "callback c: 'origin' is not declared"
    screening = Screening(warnings=[])
    assert send(body, value, screening) == value
    assert screening.warnings == [f"an unknown field is ignored in {problem}"]
    with pytest.raises(InvalidInput, match="not declared"):
        send(body, value, Screening(rejects_unknown=True))
    with pytest.raises(InvalidInput, match="did you mean manual"):
        send(body, {"secret": {"origin": 1, "manaul": True}}, screening)


@pytest.mark.parametrize(
    ("loop", "result"), [("parallel", "[2, 1]"), ("parallel limit 1", "[1, 2]"), ("", "[1, 2]")]
)
def test_a_test_completes_the_callback_of_each_iteration(loop, result):
    """Each event goes to the latest callback that is open."""
    body = (
        f"for x in [1, 2] {loop} collect o {{ {WAIT} as n give n }}"
        if loop
        else f"var o: list<int> = [] for x in [1, 2] {{ {WAIT} as n o = o + [n] }}"
    )
    program = compiled(f"""
    workflow w version 1 () -> list<int> {{ {body} return o }}
    test "t" for w {{ at 1h callback c returns 1 at 2h callback c returns 2 expect result == {result} }}""")
    assert run_trial(program.tests[0], program).wrong == ()

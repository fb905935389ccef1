"""An `approval` shares Python's inbox, and stays in it only while its decision can count."""

import pytest

from raftoral.errors import CallbackOver, InvalidInput, Unavailable
from raftoral.lang.compile import Source, compile_source
from raftoral.lang.differences import differences
from raftoral.lang.verify import decode, later_features
from raftoral.replay.history import CallbackOpened
from raftoral.testing import Takes
from tests.lang.worlds import world

HEAD = """
enum Verdict { Approve Changes(note: string) }
activity mail.send() timeout 1d idempotent
"""
OPEN = 'approval fire: Verdict about "plans"'
WAIT = "await fire"


def source(body, output=""):
    return f"{HEAD} workflow w version 1 () {output} {{ signal stop() {body} }}"


def at(when, body, output=""):
    """Return a world that has run until a time, and the id of its first approval."""
    made = world(source(body, output), mocks={"mail.send": Takes("1h")})
    is_due = []
    made.at(when, lambda: is_due.append(True))
    made.run(until=lambda: bool(is_due))
    return made, next(each.approval for each in made.events() if isinstance(each, CallbackOpened))


def errors(text):
    return [
        each.code
        for each in compile_source(Source("w.rwf", text)).diagnostics
        if each.severity == "error"
    ]


def test_a_decision_after_an_escalation_counts():
    body = f"{OPEN} race {{ on fire as v {{ return v }} after 10d {{ compute mail.send() await fire as v return v }} }}"
    made, approval = at("12d", body, "-> Verdict")
    with pytest.raises(InvalidInput, match=r"one of Approve, Changes.*this approval takes Verdict"):
        made.decide(approval, "Aprove")
    made.decide(approval, ["Changes", {"note": "doors"}])
    made.run()
    assert made.events()[-1].value == ["Changes", {"note": "doors"}]


@pytest.mark.parametrize(
    "body",
    [
        f"{OPEN} race {{ on fire {{}} after 1d {{}} }} sleep 30d",
        f"{OPEN} race {{ on fire {{}} after 1d {{ sleep 30d }} }}",
        f"{OPEN} race {{ after 1d {{ sleep 30d }} on stop {{ {WAIT} }} }}",
        f"{OPEN} if self.version == 1 {{ sleep 30d }} else {{ {WAIT} }}",
        f"for _ in [1] {{ {OPEN} race {{ on fire {{}} after 1d {{ break }} }} {WAIT} }} sleep 30d",
        f'try {{ {OPEN} sleep 1d require self.version == 2 else "no" {WAIT} }} catch {{ sleep 30d }}',
        f"race {{ branch a {{ {OPEN} {WAIT} }} after 1d {{}} }} sleep 30d",
    ],
)
def test_a_decision_that_nothing_can_read_is_refused(body):
    made, approval = at("2d", body)
    with pytest.raises(CallbackOver):
        made.decide(approval, "Approve")


@pytest.mark.parametrize(
    "body",
    [
        f"{OPEN} sleep 3d {WAIT}",
        f"{OPEN} race {{ on fire {{}} after 1d {{ sleep 3d }} }} {WAIT}",
        f"{OPEN} for _ in [1, 2] {{ race {{ on fire {{ break }} after 1d {{ sleep 3d }} }} }}",
        f"{OPEN} parallel {{ branch a {{ sleep 3d }} branch b {{ {WAIT} }} }}",
        f"{OPEN} race {{ branch a {{ sleep 3d }} on fire {{}} }}",
        f"{OPEN} try {{ sleep 3d }} finally {{ {WAIT} }}",
        f"{OPEN} await stop timeout 1d else {{ sleep 3d }} {WAIT}",
    ],
)
def test_it_stays_open_while_a_wait_can_follow(body):
    made, approval = at("2d", body)
    made.decide(approval, "Approve")
    made.run()
    assert made.status("run") == "completed"


@pytest.mark.parametrize(
    "arms", ["on fire {} branch b { await stop }", "branch b { await fire } on stop {}"]
)
def test_a_branch_of_a_later_race_is_a_rival_too(arms):
    made, approval = at("1m", f"{OPEN} compute mail.send() race {{ {arms} }}")
    made.signal("run", "stop", {})
    with pytest.raises(Unavailable):
        made.decide(approval, "Approve")


@pytest.mark.parametrize("first", ["stop", "fire"])
def test_the_earlier_of_a_signal_and_a_decision_wins_a_race_that_opens_later(first):
    body = f'{OPEN} compute mail.send() race {{ on fire {{ return "fire" }} on stop {{ return "stop" }} }}'
    made, approval = at("1m", body, "-> string")
    if first == "fire":
        made.decide(approval, "Approve")
    made.signal("run", "stop", {})
    if first == "stop":
        with pytest.raises(Unavailable, match="earlier message"):
            made.decide(approval, "Approve")
    made.run()
    assert made.events()[-1].value == first


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (f'{OPEN} log "{{fire.id}}"', "RWF0343"),
        (f'{OPEN} log "{{fire.token}}" {WAIT}', "RWF0203"),
        (f"{OPEN} heartbeat 1m {WAIT}", "RWF0220"),
        (f"callback c: int approval fire: bool about c {WAIT} await c", "RWF0215"),
        (f'{OPEN} {WAIT} }} test "t" for w {{ at 1s callback fire fails "no"', "RWF0220"),
    ],
)
def test_a_mistake_is_refused(body, code):
    assert errors(source(body)) == [code]


def test_its_words_are_still_names():
    words = ["approval", "about", "retention", "id_retention", "clock", "publish"]
    fields = " ".join(f"{each}: int" for each in words)
    body = " ".join(f"var {each} = 1 {each} = {each} + 1" for each in words)
    assert not errors(f"record R {{ {fields} }} {source(body)}")


def unit(text):
    return decode(compile_source(Source("w.rwf", text)).units[0].ir)


def test_another_type_of_decision_is_a_difference():
    old, new = (unit(source(f"approval fire: {kind} about 1 {WAIT}")) for kind in ("bool", "int"))
    assert [each.breaks for each in differences(old, new) if "fire" in each.text] == [True]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (source(f"{OPEN} {WAIT}"), ["approval"]),
        (source('log "{round_up(1.5)}"'), ["round_up"]),
        (source("", "retention 1d"), ["retention"]),
        (source('log "approval {round(1.5)}"'), []),
    ],
)
def test_what_an_earlier_node_cannot_read_is_known(text, words):
    assert later_features(unit(text)) == words

"""The law that a draft in the REPL and a test end alike, given the same mocks and messages.

A seed gives a family of workflows that signal, update, cancel and await each other. A sleep of a random length precedes
each step, because steps that are due together may end in either order. Odd seeds are Python, and even ones `.rwf`.

    python -m tests.harness.runs.drafts --minutes 10
"""

import sys
from contextlib import closing
from itertools import count
from random import Random
from textwrap import indent

from raftoral.replay import history as h
from raftoral.testing import Request, Signal, run
from raftoral.testing.running import rwf
from raftoral_repl.forks.builder import ForkBuilder
from tests.repl.workbench import opened, typed
from tests.seeds import main

NAMES = ("top", "middle", "leaf")

# Each step in `.rwf` and in Python. $N is a unique number, $T a duration, $W a workflow and $R one of its runs.
SENDS = [
    ("send $W($R).note($N)", "yield from RunRef($R).signal('note', $N)"),
    ("send x$N = $W($R).add($N) got = x$N", "got = yield from RunRef($R).update('add', $N)"),
    (
        "send x$N = $W($R).add($N) timeout $T got = x$N",
        "got = yield from within(RunRef($R).update('add', $N), '$T')",
    ),
    (
        'saga { send $W($R).add($N) timeout $T compensate send $W($R).note(-$N) sleep $T fail "no" }',
        "yield from Saga(undone(RunRef($R), $N, '$T'))",
    ),
    (
        "await $W($R) as x$N timeout $T got = x$N",
        "got = yield from within(RunRef($R).result(), '$T')",
    ),
]
SIGNAL = (
    "await note as x$N timeout $T got = x$N.n",
    "got = yield from ReceiveSignal('note', int).timeout('$T')",
)
RECEIVES = [
    SIGNAL,
    (
        "race { on add as x$N answer even(x$N.n) { got = x$N.n } after $T {} }",
        "got = yield from within(Update('add', int, even), '$T')",
    ),
    (
        "race { on add as x$N { sleep $T answer x$N with even(x$N.n) } after $T {} }",
        "got = yield from within(respond_later('$T'), '$T')",
    ),
]
RARE = [
    ("cancel $R", "yield from RunRef($R).cancel()"),
    (
        'try { send other($R).note("text") } catch InvalidInput as x$N { got = x$N.name }',
        "yield from RunRef($R).signal('note', 'text').raises(InvalidInput)",
    ),
    ("compute x$N = job.work($N) got = x$N", "got = yield from Compute('x$N', work, $N)"),
]
CALL = (
    "call x$N = $W() timeout $T best_effort got = x$N",
    "got = yield from within(CallWorkflow('x$N', $W).best_effort(), '$T')",
)
START = "start $R = $W() close $C", "$R = yield from StartWorkflow('$R', $W).on_close('$C')"
ENDS = [
    ("", ""),
    ('require false else "ends"', "raise WorkflowFailed('Ends')"),
    ("if again { restart with (again: false) }", "if again:\n    yield from ContinueAsNew(False)"),
]
STEP = (
    'sleep $T\ntry { $S } catch as e$N { got = e$N.name }\nlog "$N {got}"',
    "yield from Sleep('$T')\ntry:\n    $S\nexcept WorkflowFailed as error:\n"
    "    got = error.name\nyield from Log(f'$N {got}')",
)
# In Python, the timeout of a signal raises nothing, and a handler for it is refused.
SIGNAL_STEP = STEP[0], "yield from Sleep('$T')\n$S\nyield from Log(f'$N {got}')"
WORKFLOW = (
    """
workflow $W version 1 (again: bool = true) -> json {
    signal note(n: int)
    update add(n: int) -> int
    var got: json = none
    let me = self.id
    let parent = self.parent ?? ""
    signal go()
    if again and parent == "" { await go }
$S
    if got == "never" { compute job.work(0) }
    return got
}
""",
    """
@durable("$W")
def $W(again: bool = True):
    info = yield from ThisRun()
    got, me, parent = None, info.id, info.parent
    if again and not parent:
        yield from ReceiveSignal("go")
$S
    if got == "never":
        yield from Compute("never", "job.work")
        yield from ReceiveSignal("note", int)
        yield from Update("add", int, even)
    return got
""",
)
HEAD = (
    """
error Declined
activity job.work(n: int) -> int timeout 1m idempotent raises Declined
workflow other version 1 () takes { signal note(n: string) }
fn even(n: int) -> int { require n % 2 == 0 else "odd" return n }
""",
    """
from raftoral import (
    CallWorkflow, Compute, ContinueAsNew, InvalidInput, Log, Race, ReceiveSignal, RunRef, Saga,
    Sleep, StartWorkflow, ThisRun, Update, WorkflowFailed, activity, durable,
)

@activity("job.work", raises="Declined")
def work(n=0):
    return n

def even(n):
    if n % 2:
        raise WorkflowFailed("Odd")
    return n

def within(step, limit):
    winner = yield from Race(None, step=step, limit=Sleep(limit))
    return f"{winner.name} {winner.value!r}"

def undone(target, n, limit):
    yield from within(target.update("add", n).compensate(target.signal("note", -n)), limit)
    yield from Sleep(limit)
    raise WorkflowFailed("No")

def respond_later(delay):
    request = yield from Update("add", int).later()
    yield from Sleep(delay)
    yield from request.respond(even(request.value))
""",
)


def _fill(text, **parts):
    for key, part in parts.items():
        text = text.replace(f"${key}", str(part))
    return text


def source_of(rng, language):
    """Return a program. ``language`` is 0 for `.rwf` and 1 for Python."""
    text, numbers = HEAD[language], count(1)
    for depth in (2, 1, 0):
        lines, targets = (
            [],
            [(NAMES[depth], "me"), *[(NAMES[depth - 1], "parent")] * 3 * (depth > 0)],
        )
        for number in range(rng.randint(1, 2) * (depth < 2)):
            child, close = NAMES[depth + 1], rng.choice(["abandon", "cancel", "terminate"])
            lines.append(_fill(START[language], W=child, R=f"child{number}", C=close))
            lines.append(_fill(STEP[language], S="got = 0", N=next(numbers)))
            targets += [(child, f"child{number}")] * 3
        for _ in range(rng.randint(2, 6)):
            step = rng.choice(SENDS * 2 + RECEIVES * 4 + RARE + [CALL] * (depth < 2))
            name, target = (NAMES[depth + 1], "") if step is CALL else rng.choice(targets)
            frame = (SIGNAL_STEP if step is SIGNAL else STEP)[language]
            lines.append(_fill(frame, S=step[language], N=next(numbers), W=name, R=target))
        lines += [_fill(STEP[language], S="got = got", N=next(numbers)), rng.choice(ENDS)[language]]
        text += _fill(WORKFLOW[language], W=NAMES[depth], S=indent("\n".join(lines), "    "))
    first, *rest = text.split("$T")
    return first + "".join(f"{rng.randrange(10**6, 10**9)}ms{part}" for part in rest)


def _summary(runs):
    """Return the log and the end of each generation, with their times."""
    found = {}
    for run_id, events, times in runs:
        lines = found[run_id.partition("/")[2], events[0].generation] = []
        for event, time in zip(events, times, strict=True):
            if isinstance(event, h.Logged):
                lines.append((time, event.text))
            elif isinstance(event, h.RunEnded):
                value = event.value if event.status == "completed" else event.value[0]
                lines.append((time, event.status, value))
    return found


def _of_draft(top):
    return _summary((each.trace.run_id, each.trace.events, each.times) for _, each in top.tree())


def _require_same(expected, top, what):
    actual = _of_draft(top)
    wrong = [
        f"{key}\n  test:  {expected.get(key)}\n  {what}: {actual.get(key)}"
        for key in expected | actual
        if expected.get(key) != actual.get(key)
    ]
    assert not wrong, "\n".join(wrong)


def check(seed, folder):
    """Compare the test of one seed with its draft, a fork of that without a change, and a reload."""
    rng, language = Random(seed), seed % 2
    file = folder / f"draft_{seed}.{('rwf', 'py')[language]}"
    file.write_text(source_of(rng, language))
    session = opened(str(file), "new top()")
    top, *children = (
        session.draft.workflow(name).workflow if language else rwf(file, name) for name in NAMES
    )
    payload = 100 if language else {"n": 100}
    tested = run(
        top,
        children=children,
        mocks={"job.work": 7},
        signals=[Signal("note", payload), Signal("go", None if language else {})],
        updates=[Request("add", payload)],
    )
    expected = _summary((v.run_id, [*map(h.decode, v.events)], v.times) for v in tested.histories)
    typed(session, "signal note(100)", "update add(100)", "mock job.work returns 7", "signal go()")
    for span in (f"{rng.randrange(10**10)}ms", "9999d"):
        if not all(each.has_ended for _, each in session.run.root.tree()):
            typed(session, f"advance {span}")
    root = session.run.root
    _require_same(expected, root, "draft")
    with closing(ForkBuilder(root, rng.randrange(1, len(root.times)))) as builder:
        _require_same(expected, builder.finish("", ""), "fork")
    typed(session, "reload")
    _require_same(expected, session.run.root, "reload")
    sys.modules.pop(file.stem, None)


if __name__ == "__main__":
    main(check)

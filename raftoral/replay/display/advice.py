"""Advice for errors about Raftoral's objects.

Workflow code forgets a ``yield from``, and computes ``Compute("price", quote, item) * 2``. Python only says
"unsupported operand type(s) for *: 'Compute' and 'int'". `advice_for` matches such messages against patterns, and
returns what to write instead. An *effect* is an object such as `Compute`, which describes a step, and does nothing
until the code yields it. A *helper* is a generator that yields effects, and a *group* runs several of them at once.

The advice is shown beside the message. The message itself must not change, since workflow code can read it.
"""

from __future__ import annotations

import re
from inspect import getmembers, isfunction
from typing import Final

from raftoral.advice.usage import parameters_of
from raftoral.replay import effects

_EFFECTS: Final = (
    "Compute|Checkpoint|SetCell|ReceiveSignal|Update|Callback|AwaitCallback|CallWorkflow|StartWorkflow|Ask|"
    "Parallel|Race|ForEach|Group|Saga|Now|Random|Uuid|ThisRun|Sleep|ContinueAsNew|generator"
)
"""The classes whose objects need ``yield from``, as alternatives in a pattern."""

_ADD_YIELD_FROM: Final = "to get the result of an effect or a helper, write `yield from` before it"


def _naming(classes: str) -> str:
    """Return a pattern for the ways in which messages name one of these classes.

    For example: ``'Compute'``, ``not Compute``, ``Compute found`` or ``Compute.__format__``.
    """
    before = r"""(['"`]|\b(not|type|got|a|an) )"""
    after = r"( found| object|\.__format__)"
    return rf"{before}({classes})\b|\b({classes}){after}"


# Maps a pattern for an error's message to its advice. The first match counts.
_ADVICE: Final = {
    # The key was left out, as in `Compute(charge, order)`. Either an argument is then missing, or another object is
    # checked as the key, and fails at `len` or `isprintable`.
    r"'(Activity|Workflow|Task|Compute|CallWorkflow|ReceiveSignal|Sleep|function|method)' has no len|'isprintable'|"
    r"(Compute|Workflow|Checkpoint|ForEach|Parallel|Race)\.__init__\(\) missing": (
        'an effect takes its key first, as in `Compute("key", function, ...)` or `Parallel("key", *branches)`'
    ),
    r"(Compute\.retry|RetryPolicy\.__init__)\(\) (got an unexpected|missing)": (
        'the first argument is the number of attempts, as in `.retry(3, first="1s", longest="1m", never=Declined)`'
    ),
    r"the name of one, not <generator": 'pass the workflow and its arguments: `CallWorkflow("key", workflow, ...)`',
    # The same check of a key has met a generator.
    r"'generator' has no len": "a group takes its key first, and a helper needs `yield from`",
    r"generator of effects, not (list|tuple)": "to pass several branches, write `*branches`",
    r"generator of effects, not dict": "to pass named branches, write `**branches`",
    r"'str' object has no attribute '(result|signal|cancel)'": (
        "`StartWorkflow` returns an id: use `RunRef(id)`, or `CallWorkflow` for the result"
    ),
    # The code has `raise ContinueAsNew(...)`.
    r"must derive from BaseException": "an effect such as `ContinueAsNew` takes `yield from`, not `raise`",
    # An activity or a workflow itself was used where a step or its result belongs.
    r"'Activity' object": 'a step is `yield from Compute("key", activity, ...)`',
    r"<workflow .* has no name|'Workflow' object": 'run a child with `yield from CallWorkflow("key", workflow, ...)`',
    # A time was needed, and something else was given.
    r"'(datetime.date|str|datetime.timedelta)' object has no attribute 'tzinfo'": (
        "pass a `datetime` with a zone, such as `datetime.combine(day, time(9), UTC)`"
    ),
    # A saga undoes its steps after a failure. It takes a helper, and is not used in a `with` statement.
    r"'Saga' object does not support the context|no `Saga` is around it": "write `yield from Saga(helper(...))`",
    r"Saga\.__init__\(\) missing|'Saga' object has no attribute": (
        'write `yield from Saga(helper(...))`, and in the helper `Compute("key", function, ...).compensate(undo, ...)`'
    ),
    r"object has no attribute '(timeout|retry|compensate)'": (
        "that is an option of `Compute`, before it is yielded; to limit another wait, `Race` it with a `Sleep`"
    ),
    # These objects are what effects return. The code has mistaken one for the value inside it.
    _naming("Cell"): (
        "a checkpoint is a handle: read its `.value`, and change it with `yield from checkpoint.set(...)`"
    ),
    _naming("Won"): "a race returns its winner: read its `.name` and `.value`",
    _naming("Outcomes"): (
        "this group returns `Outcomes`: iterate over them, or call `.values()` or `.errors()`"
    ),
    _naming("Outcome"): "read the outcome's `.status`, `.value` or `.error`",
    _naming("AcceptedUpdate"): "the payload of an accepted update is its `.value`",
    _naming("Pending"): (
        "send a callback's `.token`, and get its result with `yield from callback.wait()`"
    ),
    _naming("RunInfo"): "the run's id is its `.id`",
    _naming("TimedOut"): "the wait has timed out: test `is TIMED_OUT` first",
    _naming(_EFFECTS): _ADD_YIELD_FROM,
}


def advice_for(error: BaseException, message: str) -> str:
    """Return how to correct the code that has raised an error; empty if that is unknown."""
    is_ours = type(error).__module__.startswith("raftoral.")
    # The patterns are meant for Raftoral's own errors, and for the two that Python raises about a misused object. A
    # message that mentions `yield from` has its advice already.
    if not (is_ours or isinstance(error, TypeError | AttributeError)) or "yield from" in message:
        return ""
    # A message can quote large values, so search only its start.
    fixes = (fix for pattern, fix in _ADVICE.items() if re.search(pattern, message[:500]))
    fix = next(fixes, "")
    # `Compute(...).retries(3)` also gives a message that names an effect, although no `yield from` is missing. So the
    # general advice may be wrong, or no pattern may match. In both cases, add what the effect does accept.
    if fix in (_ADD_YIELD_FROM, ""):
        return "; ".join(filter(None, [fix, _usage_of_effect(message)]))
    return fix


def _usage_of_effect(message: str) -> str:
    """Return the parameters or the options that an effect has, if the error is about one of them; otherwise "".

    Such a message is ``Compute.retry() got an unexpected keyword ...``, or ``'Compute' object has no attribute ...``.
    """
    wrong_call = r"(?P<called>\w+)\.(?P<method>\w+)\(\) (got an unexpected|missing)"
    wrong_attribute = r"'(?P<lacking>\w+)' object has no attr"
    found = re.match(f"{wrong_call}|{wrong_attribute}", message)
    if found is None:
        return ""
    kind = getattr(effects, found["called"] or found["lacking"], None)
    if not (isinstance(kind, type) and issubclass(kind, effects.Effect)):
        return ""
    # An effect's options, such as `.retry(...)`, are its public methods.
    options = [f"`.{name}(...)`" for name, _ in getmembers(kind, isfunction) if name[0] != "_"]
    method = getattr(kind, found["method"], None) if found["method"] else None
    parameters = parameters_of(method) if isfunction(method) else ""
    offered = f"The options of `{kind.__name__}` are {', '.join(options)}." if options else ""
    # Advice is a clause, so it starts in lower case and has no final full stop.
    text = f"{parameters} {offered}".strip().removesuffix(".")
    return text[:1].lower() + text[1:]

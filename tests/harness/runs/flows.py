"""One workflow that executes any tree, so that every story is a valid input of the same code.

Each kind of tree is a generator function in `KINDS`. It returns what the run keeps: the keys of the bookings that
must stay, values that a replay must reproduce (``=...``), and faults that the code itself has seen (``!...``).
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from itertools import accumulate, chain, count, cycle, islice, repeat
from typing import Any

from raftoral import (
    RESULT,
    TIMED_OUT,
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    ForEach,
    HistoryIsLong,
    Log,
    Now,
    Parallel,
    Race,
    Random,
    ReceiveSignal,
    RetryPolicy,
    RunRef,
    Saga,
    Sleep,
    SleepUntil,
    StartWorkflow,
    ThisRun,
    Update,
    Uuid,
    Workflow,
    WorkflowFailed,
    scope,
    undo_now,
)
from tests.harness.runs.reading import booking_key

FLOW = "flow"
FIRST_RETRY_S = 0.3
ASKED = "-asked"
"""Is in the payloads that runs send. Unlike those of callers, they are not unique."""
UNDOABLE = " undoable"
"""Marks the payload of an ask that has a compensation."""
ITERATORS = {
    "accumulate": lambda: accumulate(repeat(1), initial=0),
    "chain": lambda: chain([0], range(1, 99)),
    "count": count,
    "cycle": lambda: cycle(range(99)),
    "islice": lambda: islice(count(), 99),
}
"""Ways to count from 0 whose state is in no Python object's attributes."""


def follow(tree, version):
    """Execute a tree as that version of the code, and return what the run keeps."""
    kind, name, options, *parts = tree
    return (yield from KINDS[kind](name, options, parts, version)) or []


def _seconds(seconds):
    return timedelta(seconds=seconds)


def _with_limits(effect, options, *limits):
    for limit in limits:
        if limit in options:
            effect = getattr(effect, limit)(_seconds(options[limit]))
    return effect


def _flat(lists):
    return [each for one in lists for each in one]


# ------------------------------------------------------------------ steps
def activity_name(service, options):
    """Return the name of the activity that calls a service for a step with these options."""
    suffix = "_bare" if options.get("bare") else "_plain" * bool(options.get("plain"))
    return f"service.{service}{suffix}"


def _with_effort(effect, options):
    return effect.best_effort() if options.get("best_effort") else effect


def _step(name, activity, options):
    """Return a call of a service, which gets the options too and behaves as they say."""
    step = _with_effort(Compute(name, activity_name(activity, options), options=options), options)
    # A call by name lacks `raises`, and each story has its own activities.
    step.call = replace(step.call, raises=("No",), idempotent="idempotent" in options)
    if "raises" in options:
        step = step.raises(*options["raises"])
    if "wording" in options:  # Only edited code adds it; see `tests.harness.runs.editing`.
        step = step.allow_changed_arguments()
    if options.get("once"):
        step = step.at_most_once()
    elif "tries" in options:
        rules = {key: options[key] for key in ("never", "only") if key in options}
        rules["first"] = _seconds(FIRST_RETRY_S)
        if options.get("backoff"):
            rules |= {"longest": _seconds(0.5), "factor_percent": 300, "jitter_percent": 20}
        if options.get("policy"):
            step = step.with_policy(RetryPolicy(options["tries"], **rules))
        else:
            step = step.retry(options["tries"], **rules)
    if "queue" in options:
        step = step.queue("steps", key=options["queue"], priority=options.get("priority", 5))
    return _with_limits(step, options, "timeout", "deadline", "heartbeat")


def cargo(number):
    """Return a value of more than 1 KB, whose shape depends on the number."""
    extra = (None, (1, "é"), _seconds(1))[number % 3]
    rows = [{"text": "cargo " * 50, "share": n / 2, "extra": extra} for n in range(4 + number % 5)]
    return {"rows": rows, "number": number}


def _work(name, options, _parts, version):
    """A step without a compensation."""
    if booked := (yield from _book_input(name, options, version)):
        options = {**options, "booked": booked}
    if "large" in options:
        options = {**options, "cargo": cargo(options["large"])}
    if options.get("own_key"):
        key = yield from Uuid()
        result = yield from _step(name, "work", {**options, "own_key": key}).idempotency_key(key)
    else:
        result = yield from _step(name, "work", options)
    if "large" in options:
        assert repr(result) == repr(options["cargo"]), "a large value comes back unchanged"
    return booked


def _book(name, options, parts, version):
    """A step with a compensation: one with the options ``undo``, or one that is refused ``refusals`` times.

    Code that ``mutates`` then changes the result, and an argument of the compensation.
    """
    extra = {"notes": []} if options.get("mutates") else {}
    step = _step(name, "book", {key: options[key] for key in options if key != "undo_edit"})
    if "undo" in options:
        undo = options["undo"] | options.get("undo_edit", {}) | extra
        step = step.undone_by(lambda key: _step(None, "unbook", {**undo, "of": key}))
    else:
        script = {"script": ["busy"] * options.get("refusals", 0)}
        step = step.compensate("service.unbook", script | extra, booking=RESULT)
    result = yield from step
    if options.get("mutates"):
        result["notes"].append("changed")
        extra["notes"].append("changed")
    return [booking_key(result)]


def _lease(name, options, parts, version):
    """Open a resource, use it, and close it in ``finally``, after the effect that ``closing`` names."""
    try:
        yield from _step(f"{name}-open", "open", options)
        return (yield from _steps(name, options, parts, version))
    finally:
        match options.get("closing"):
            case "cell":
                yield from _cell(f"{name}-cell", {}, [], version)
            case "nap":
                yield from _nap(f"{name}-nap", {"s": 1}, [], version)
            case "group":
                yield from Parallel(name.replace("lease", "parallel"), Sleep("1s"))
        yield from Compute(f"{name}-close", "service.close", {"takes": options.get("takes", 0)})


# ------------------------------------------------------------------ time and values
def _nap(name, options, _parts, _version):
    yield from Sleep(_seconds(options.get("s", 0)), name)


def _until(name, options, _parts, _version):
    now = yield from Now(f"{name}-now")
    yield from SleepUntil(now + _seconds(options.get("s", 0)), name)


def _value(name, _options, _parts, _version):
    return [f"={(yield from Random(1000, name))} {(yield from Uuid(f'{name}-id'))}"]


def _long(name, _options, _parts, _version):
    """Check the history's length directly after an event that is not committed yet."""
    yield from Log("a line", f"{name}-before")
    return [f"={(yield from HistoryIsLong(name))}"]


def _log(name, _options, _parts, _version):
    yield from Log("a line", name)


def _cell(name, _options, _parts, _version):
    cell = yield from Checkpoint(name, 0, int)
    yield from cell.set(1)


def _fail(name, options, _parts, version):
    """Fail, in all versions or only in ``version``."""
    if options.get("version", version) == version:
        raise WorkflowFailed("Chosen", name)
    yield from ()


def _bug(name, _options, _parts, version):
    """A bug that parks the run. Version 2 and the amended version 1 correct it."""
    if version == 1:
        raise KeyError(name)
    yield from ()


# ------------------------------------------------------------------ messages
def respond(value):
    """Return the response to an update, or refuse one that ends with ``!``."""
    if value.endswith("!"):
        raise WorkflowFailed("Unwelcome")
    return f"re {value}"


def _taken(name, value):
    """Record that the code has seen a message."""
    if value is not None:
        yield from Checkpoint(f"{name}-taken", value)
    return [f"={value}"]


def _signal(name, options, _parts, _version):
    wait = ReceiveSignal(options.get("name", "a"), str, unattended="unattended" in options)
    if "timeout" in options and "default" in options:
        value = yield from wait.timeout(_seconds(options["timeout"]), default=TIMED_OUT)
        assert value is not None, "a timeout returns its default"
        return (yield from _taken(name, None if value is TIMED_OUT else value))
    wait = _with_limits(wait, options, "timeout")
    return (yield from _taken(name, (yield from wait)))


def _update(name, _options, _parts, _version):
    return (yield from _taken(name, (yield from Update("u", str, respond))))


def _later(name, options, parts, version):
    """Accept the update ``l``, execute the parts, and respond with what they keep, which a retry may change.

    The code ``refuses`` instead, ``forgets`` to respond, or responds in its ``cleanup``.
    """
    update = yield from Update("l", str, respond, read_only=True).later()
    kept = yield from _taken(name, update.value)

    def conclude():
        if options.get("refuses"):
            yield from update.refuse(WorkflowFailed("Chosen", name))
        elif not options.get("forgets"):
            yield from update.respond(f"re {update.value} {kept[-1]}")

    try:
        kept += yield from _steps(name, options, parts, version)
    finally:
        if options.get("cleanup"):
            yield from conclude()
    if not options.get("cleanup"):
        yield from conclude()
    return kept


def _tally_by_iterator(name, numbers):
    """Like `_tally`, but the handler changes nothing except an iterator."""

    def handler(value):
        response = respond(value)
        next(numbers)
        return response

    won = yield from Race(name, Update("t", str, handler), Sleep("6s"))
    kept = yield from _taken(name, won.value)
    if won.value is not None and (calls := next(numbers)) != 1:
        return [f"!the handler of {won.value} counted {calls}"]
    return kept


def _tally(name, options, _parts, _version):
    """An update whose handler changes the workflow's state. It may be refused, so the wait has a limit."""
    if "iterator" in options:
        return (yield from _tally_by_iterator(name, ITERATORS[options["iterator"]]()))
    seen = []

    def handler(value):
        response = respond(value)
        seen.append(value)
        return response

    won = yield from Race(name, Update("t", str, handler), Sleep("6s"))
    if won.value is not None and seen != [won.value]:
        return [f"!the handler of {won.value} left {seen}"]
    return (yield from _taken(name, won.value))


def _either(name, options, parts, version):
    """A race of two signals, or of a signal and an ``update``. The parts, which keep nothing, compete too."""
    other = Update("u", str, respond) if options.get("update") else ReceiveSignal("b", str)
    rivals = [follow(part, version) for part in parts]
    won = yield from Race(name, ReceiveSignal("a", str), other, *rivals)
    return (yield from _taken(name, won.value)) if won.index < 2 else []


def _callback(name, options, parts, version):
    """Open a callback, publish its token, execute the parts, and wait for the result."""
    pending = yield from _with_limits(Callback(name, str), options, "timeout", "heartbeat")
    yield from _with_effort(Compute(f"{name}-publish", "service.publish", pending.token), options)
    kept = yield from _steps(name, options, parts, version)
    return [*kept, f"={(yield from pending.wait())}"]


# ------------------------------------------------------------------ children
def _child(effect, name, options, parts, booked):
    """Return a child with one generation for each part. ``of`` and ``at`` may name what is not deployed."""
    kept = [f"={key}" for key in booked]
    generations = [["generation", "g", {}, part] for part in parts]
    if options.get("named"):
        child = effect(name, options.get("of", FLOW), generations=generations, kept=kept)
    else:
        child = effect(name, options.get("of", FLOW), generations, kept)
    if "queue" in options:
        child = child.queue("children", key=options["queue"], priority=options.get("priority", 5))
    return child.at(options["at"]) if "at" in options else child


def _book_input(name, options, version):
    """Book something for the input of a ``booked`` step or child, which a retry then changes."""
    return (yield from _book(f"{name}-input", {}, [], version)) if options.get("booked") else []


def _call(name, options, parts, version):
    booked = yield from _book_input(name, options, version)
    yield from _with_effort(_child(CallWorkflow, name, options, parts, booked), options)
    return booked


def _start(name, options, parts, version):
    booked = yield from _book_input(name, options, version)
    child = _child(StartWorkflow, name, options, parts, booked)
    yield from (child.on_close(options["close"]) if "close" in options else child)
    return booked


# ------------------------------------------------------------------ other runs
def ask_payload(name, options, sender):
    """Return the payload of the messages of an ``ask``. Code is stored in plain text, so it avoids `SECRET`."""
    marks = UNDOABLE * ("undo_verb" in options) + "!" * ("unwelcome" in options)
    return f"secret{ASKED} {sender} {name}{marks}"


def _ask_step(target, verb, payload, start):
    match verb:
        case "cancel":
            return target.cancel()
        case "result":
            return target.result()
        case "a":
            return target.signal(verb, payload, **start)
        case _:
            return target.update(verb, payload, returns=str, **start)


def _compensated(step, target, verb, start):
    """Return an ask whose compensation is another ask, or a call of the service ``close``."""
    if verb == "close":
        return step.compensate("service.close", {}, booking=RESULT)
    undo = _ask_step(target, verb, ASKED, start)
    return step.compensate(undo) if verb == "a" else step.undone_by(lambda _: undo)


def _ask(name, options, parts, version):
    """Take a step on the run ``target`` for each of the ``verbs``, and compensate each message by ``undo_verb``.

    The parts are the generations that a message starts. Without a ``target``, they are those of a child.
    """
    payload, booked, start = (
        ask_payload(name, options, (yield from ThisRun(f"{name}-me")).id),
        [],
        {},
    )
    if parts and "target" not in options:
        booked = yield from _book_input(name, options, version)
        child = _child(StartWorkflow, name, options, parts, booked)
        target = RunRef((yield from child.on_close(options.get("close", "abandon"))))
    else:
        target = RunRef(options.get("target", "nobody"))
        if parts:
            start = {
                "start": FLOW,
                "input": [[["generation", "g", {}, each] for each in parts], []],
            }
    for verb in options.get("verbs", "a"):
        step = _ask_step(target, verb, payload, start)
        if "undo_verb" in options and verb not in ("cancel", "result"):
            step = _compensated(step, target, options["undo_verb"], start)
        yield from step
    return booked


# ------------------------------------------------------------------ structure
def _steps(_name, _options, parts, version):
    kept = []
    for part in parts:
        kept += yield from follow(part, version)
    return kept


def _scope(name, options, parts, version):
    with scope(name):
        return (yield from _steps(name, options, parts, version))


def _try(name, options, parts, version):
    """Execute the first part as a saga, and the others if it fails."""
    try:
        return (yield from Saga(follow(parts[0], version)))
    except WorkflowFailed as failure:
        if failure.name == "CompensationFailed":
            raise
        return (yield from _steps(name, options, parts[1:], version))


def _save(name, options, parts, version):
    """Execute each part as a saga, and only then raise the first error."""
    kept, errors = [], []
    for part in parts:
        try:
            kept += yield from Saga(follow(part, version))
        except WorkflowFailed as failure:
            if failure.name == "CompensationFailed":
                raise
            errors.append(failure)
    if errors and options.get("wraps"):
        raise WorkflowFailed("Chosen", name) from errors[0]
    if errors:
        raise errors[0]
    return kept


def _wrap(name, options, parts, version):
    """Replace an error of the parts by one of the workflow's own, which names its cause unless it ``hides`` it."""
    try:
        return (yield from _steps(name, options, parts, version))
    except WorkflowFailed as failure:
        if failure.name == "CompensationFailed":
            raise
        raise WorkflowFailed("Chosen", name) from (None if options.get("hides") else failure)


def _regret(name, options, parts, version):
    """Execute the parts, and compensate them without failing."""

    def body():
        yield from _steps(name, options, parts, version)
        yield from undo_now()

    yield from Saga(body())


def _group(effect, name, options, branches):
    if options.get("named"):
        return effect(name, **{f"b{n}": branch for n, branch in enumerate(branches)})
    return effect(name, *branches)


def _limited(group, options):
    return group.limit(options["limit"]) if "limit" in options else group


def _race(name, options, parts, version):
    branches = [follow(part, version) for part in parts]
    return (yield from _limited(_group(Race, name, options, branches), options)).value


def _parallel(name, options, parts, version):
    branches = [follow(part, version) for part in parts]
    results = yield from _limited(_group(Parallel, name, options, branches), options)
    return _flat(results.values() if options.get("named") else results)


def _each(name, options, parts, version):
    """Execute the only part for each of two items."""

    def branch(_item):
        return follow(parts[0], version)

    if options.get("named"):
        each = ForEach(name, range(2), branch, by=lambda n: f"i{n}", limit=options.get("limit"))
    else:
        each = _limited(ForEach(name, range(2), branch), options)
    return _flat((yield from each))


def _sagas(name, options, parts, version):
    """Return a group whose branches each compensate their own steps, since their failures fail nothing else."""

    def branch(part):
        return (yield from Saga(follow(part, version)))

    if options.get("each"):
        return ForEach(name, parts, branch)
    return _group(Parallel, name, options, [branch(part) for part in parts])


def _tolerance(options):
    return {key: options[key] for key in ("failures", "percent") if key in options} | {
        "outcomes": True
    }


def _tolerate(name, options, parts, version):
    group = _sagas(name, options, parts, version).tolerate(**_tolerance(options))
    return _flat((yield from _limited(group, options)).values())


def _enough(name, options, parts, version):
    group = _sagas(name, options, parts, version).enough(1, **_tolerance(options))
    return _flat((yield from _limited(group, options)).values())


KINDS = {
    function.__name__.removeprefix("_"): function
    for function in (
        *(_work, _book, _lease, _nap, _until, _value, _long, _log, _cell, _fail, _bug),
        *(_signal, _update, _later, _tally, _either, _callback, _call, _start, _ask),
        *(_steps, _scope, _try, _save, _wrap, _regret),
        *(_race, _parallel, _each, _tolerate, _enough),
    )
}


# ------------------------------------------------------------------ the workflows
def _generation(generations, kept, version):
    """Execute the first generation as a saga, and continue as new with the others."""
    (_, name, options, *parts), *later = generations
    if options.get("cell"):
        yield from Checkpoint("tag", "t")
    while options.get("loops") and parts:
        if (yield from HistoryIsLong(f"loop{len(parts)}")):
            yield from ContinueAsNew([["generation", name, options, *parts], *later], kept)
        kept = kept + (yield from _steps(name, options, [parts.pop(0)], version))
    kept = kept + (yield from Saga(_steps(name, options, parts, version)))
    if later:
        named = options.get("named")
        again = ContinueAsNew(generations=later, kept=kept) if named else ContinueAsNew(later, kept)
        yield from (again.on_newest() if options.get("newest") else again)
    return kept


def _first(generations: Any, kept: Any):
    return (yield from _generation(generations, kept, 1))


def _amended(generations: Any, kept: Any):
    return (yield from _generation(generations, kept, 0))


def _second(generations: Any, kept: Any):
    return (yield from _generation(generations, kept, 2))


def _cells(cells):
    return dict(cells)


def _tag(cells):
    return cells["tag"]


QUERIES = {"cells": _cells, "tag": _tag}
V1 = Workflow(FLOW, 1, _first, queries=QUERIES)
V1_AMENDED = Workflow(FLOW, 1, _amended, queries=QUERIES)
V2 = Workflow(FLOW, 2, _second, since=2, queries=QUERIES, search=("tag",))

"""Every operation with generated arguments: a node, a client and a worker give one result or one error."""

from __future__ import annotations

import inspect
import math
import random
import re
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count, cycle
from pathlib import Path

import pytest

from raftoral import Money, RaftoralError, WorkflowFailed
from raftoral.interface.blocking import BlockingRun
from raftoral.interface.facade import Calls
from raftoral.interface.operations import OPERATIONS
from raftoral.interface.operations.runs import KeptEvents, Mailbox, WaitForAny
from raftoral.interface.operations.start_batches import StartMany
from raftoral.interface.operations.work import Work
from raftoral.runtime.handlers import Handlers
from tests.api.paths import SOURCE, Parcel, mirror, paths

NOON = datetime(2040, 1, 1, 12, tzinfo=UTC)
TIMES = [NOON, NOON.astimezone(timezone(timedelta(hours=-5.5))) + timedelta(microseconds=1500)]
VALUES = [
    None, True, -(2**63), "", "é\u2028\n", b"\x00", Decimal("1.10"), Money(Decimal(2), "EUR"),
    NOON, timedelta(seconds=1.5), uuid.UUID(int=1), [[], {}], {1: (2, 3)}, {3, 1},
]  # fmt: skip
ODD = [
    *VALUES, 0, 1, -1, 2**31, 2**63 - 1, 2**64, 10**400, 0.1, Parcel("a"), math.nan,
    "1", " ", ".", "..", "a/b", "%2F?#", "\x01",
    "\ud800", "x" * 201, "x" * 70_000, "x" * 300_000, NOON.replace(tzinfo=None), datetime.min.replace(tzinfo=UTC),
    datetime.max.replace(tzinfo=UTC), timedelta.max, -timedelta(1), Path("missing.rwf"), object, ["a"], [None],
]  # fmt: skip
"""Values for any argument."""

VOLATILE = {
    "at", "started_at", "ended_at", "created_at", "expires_at", "next_at", "revision", "group", "meaning_hash",
    "groups", "disk_free", "clock_offset_ms", "warnings", "size", "free", "now", "retry_until",
}  # fmt: skip
"""Fields that differ between equal calls, or between runs with different ids."""

READERS = (
    "show", "wait", "watch", "history", "follow", "query", "stops", "list", "changes", "count", "attention",
    "definitions", "definition", "describe", "missing", "schedule", "schedules", "nodes", "status", "queues",
    "compare_versions", "live_histories", "tokens", "check_token", "metrics", "backup", "stream",
)  # fmt: skip
"""They are called first, while nothing changes."""


class Own:
    """An argument that each path has its own of, since the call changes what it names."""

    def __init__(self, make=lambda node, name: name):
        self.make = make


def started(workflow, *args, ended=False):
    """Return an argument that is the id of a new run."""

    def make(node, name):
        node.start_run(workflow, args, id=name)
        return node.wait(name).id if ended else name

    return Own(make)


def plausible(node):
    """Return likely values, by ``method.argument`` or by argument."""
    text, token = node.definition("text"), node.add_token("ab" * 32, "read")
    for n, value in enumerate(VALUES):
        node.start_run("keep", [value], id=f"done-{n}")
    node.start_run("text", ["lost"], id="failed ?#%é")
    ended = [node.wait(run.id, or_parked=True).id for run in node.list()]
    assert all(run.ended for run in node.list())
    node.put_schedule("yearly", "keep", [NOON], when="@yearly", start=NOON)
    schedule = Own(lambda node, name: node.put_schedule(name, "keep", when="@daily", start=NOON).id)
    source = Own(lambda node, name: SOURCE.format(name=name))
    found = {
        "id": [started("idle")], "run_id": [started("idle")], "new_id": [Own()], "request": [None, "once"],
        "workflow": ["keep", "mirror", mirror], "version": [None, 1], "input": [[each] for each in VALUES],
        "args": [(each,) for each in VALUES], "payload": VALUES, "value": VALUES, "timeout": [None, 60, math.inf],
        "policy": ["join", "reject", "retry_failed"], "queue": [None, "q"], "key": ["", "k", 7], "priority": [1, 9],
        "signal": ["go"], "update": ["choose"], "query": ["none"], "step": ["undo/none"], "token": ["none"],
        "error": [WorkflowFailed("No", "no", {"at": NOON}), KeyError("k")], "generation": [None, 0, 1],
        "position": [1, 2], "first": [None, 1], "last": [None, 2], "limit": [1, 5, 1000], "after": [None, *ended],
        "status": [None, "completed", "failed"], "name": ["keep", "text"], "started_after": [None, NOON],
        "started_before": TIMES, "attributes": [{"kept": each} for each in VALUES],
        "where": ["", 'status == "failed"', "cells.kept == 2EUR"], "when": ["@yearly", "every 9d"],
        "zone": ["UTC", "Asia/Tokyo"], "overlap": ["skip", "allow"], "start": TIMES, "end": [NOON + timedelta(1)],
        "at": TIMES, "catch_up": [None, "1h", timedelta(0)], "revision": [None], "what": [source], "path": ["é.rwf"],
        "definition": [text], "definitions": [[text], (text,), []], "instead_of": [text.meaning_hash],
        "signature": [b"", b"\x01"], "checked_against": [(), [text.meaning_hash]], "checks": [(), ["fits"]],
        "replicas": [3], "state": ["active"], "grace": [None, "1m", timedelta(0)], "percent": [100, 50],
        "max_failed": [None, None, 5, 0.25], "min_runs": [None, None, 3],
        "node": [1, 9, "none"], "scopes": ["all", ["read", "act"]],
        "expires": ["1h", timedelta(days=1)], "digest": ["ab" * 32], "serial": ["0a"], "note": ["", "é"],
        "reason": ["", "é\n"], "by": ["", "ann"], "count.by": [(), ("status",), ("workflow,version",), ("step",)],
        "start.id": [Own()], "start_run.id": [Own()], "run.id": [Own()], "signal.id": [None, "m"],
        "update.wait": ["response", "accepted"], "update.start": [None, "seat"], "update.input": [None, [], [1]],
        "update.id": [None, "m"], "update.run_id": [started("seat")], "update.payload": ["aisle", "a: b"],
        "retry.id": [started("text", "lost", ended=True)], "fork.id": [started("keep", 1, ended=True)],
        "follow.generation": [0], "migrate.version": [1, 2], "set_version.version": [1], "query.run_id": ended,
        "set_queue.name": ["q"], "set_queue.rate": [9], "set_queue.per": ["1m"],
        "set_queue.concurrency": [5, None], "set_queue.per_key": [1, None],
        "schedule.id": ["yearly"], "publish.topic": ["none"], "publish.key": ["k", "a/b"], "publish.id": [None, "m"],
        "signal.start": [None, "idle", "idle", "keep"], "signal.input": [None, None, [], {}, [1]],
        "put_schedule.id": [Own()], "revoke_token.id": [token.id, "rft_0"],
        "delete.id": [started("keep", 1, ended=True), started("idle")],
        "advance_clock.by": ["1d"], "to": [None], "checkpoints": [None, None, {"kept": True}],
        "live_histories.after": ["", "1/", "2/done-1", "0/"], "grow_groups.count": [1, len(node.status().groups) - 1],
        "verdict": ["again", "done", "fail"], "result": [None, 1], "held_since": [None, 1],
        "stream.after": [None, "", f"{'a' * 12}-{1:012}"],
        "as_new": cycle([False, True]), "migrate.dry_run": cycle([False, False, False, True]),
    }  # fmt: skip
    found |= {
        f"{name}.id": ended
        for name in ("show", "wait", "watch", "history", "follow", "stream", "stops")
    }
    verbs = ("pause", "resume", "drop", "trigger", "backfill")
    return found | {f"{verb}_schedule.id": [schedule] for verb in verbs}


def generated(rng, method, likely, odd):
    """Return arguments by name. If ``odd``, one of them is anything at all."""
    found = {}
    parameters = [*inspect.signature(getattr(Calls, method)).parameters.values()][1:]
    parameters = [each for each in parameters if each.kind is not each.VAR_KEYWORD]
    for each in parameters:
        pool = likely.get(f"{method}.{each.name}") or likely.get(each.name) or [False, True]
        if isinstance(pool, cycle):  # It selects the operation, so each value must occur.
            found[each] = False if odd else next(pool)
        elif each.default is each.empty or isinstance(pool[0], Own) or rng.random() < 0.6:
            found[each] = rng.choice(pool)
    if odd and parameters:
        each, value = rng.choice(parameters), rng.choice(ODD)
        # What the three calls would share, or race for, cannot be compared.
        is_shared = isinstance(found.get(each), Own) and each.name in ("id", "new_id")
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        races = each.name == "timeout" and isinstance(seconds, int | float) and seconds < 60
        if not (is_shared and isinstance(value, str | uuid.UUID | Path)) and not races:
            found[each] = (value,) if each.kind is each.VAR_POSITIONAL else value
    return {each: found[each] for each in parameters if each in found}


def outcome(api, node, method, arguments, name):
    """Return what a call gives, as a string without what is particular to it."""
    args, kwargs = [], {}
    for each, value in arguments.items():
        if isinstance(value, Own):
            value = value.make(node, f"{name}{each.name}")
        if each.kind is each.VAR_POSITIONAL:
            args += value
        elif each.kind is each.POSITIONAL_ONLY or (each.name == "workflow" and method == "run"):
            args.append(value)
        else:
            kwargs[each.name] = value
    try:
        found = f"returns {stable(method, getattr(api, method)(*args, **kwargs))!a}"
    except RaftoralError as error:
        if type(error) is RaftoralError:
            raise
        public = sorted(each for each in vars(error).items() if each[0][0] != "_")
        found = f"raises {type(error).__name__} {error!a} {public!a}"
    return re.sub(
        r"[0-9a-f]{32,}|@20\d\d-[\d:.TZ-]+|revision \d+", "...", found.replace(name, "own")
    )


def stable(method, result):
    """Return a result without what differs between equal calls."""
    if method == "backup":
        return len(b"".join(result)) > 1_000
    if method == "metrics":
        return re.findall(r"# TYPE (\w+)", result)
    if method == "follow":  # The batches may differ.
        return [
            (steps.generation, *event)
            for steps in result
            for event in zip(count(steps.position), steps.times, steps.events)
        ]
    if isinstance(result, Iterator):
        return stable("", next(result) if method == "changes" else [*result])
    if isinstance(result, BlockingRun):
        return result.id
    if is_dataclass(result):
        names = [each.name for each in fields(result) if each.name not in VOLATILE]
        return {name: stable("", getattr(result, name)) for name in names}
    if isinstance(result, dict):
        return {key: stable("", result[key]) for key in sorted(result)}
    return [stable("", each) for each in result] if isinstance(result, list) else result


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "examples"), [(1, 6), pytest.param(2, 30, marks=pytest.mark.long)]
)
def test_every_path_gives_the_same(tmp_path, monkeypatch, seed, examples):
    """Errors are compared with their messages and fields, and each is a typed error of the library."""
    executed = set()
    for name in ("call", "stream"):

        def recording(self, op, real=getattr(Handlers, name)):  # noqa: B008
            executed.add(type(op))
            return real(self, op)

        monkeypatch.setattr(Handlers, name, recording)
    others = sorted({name for name in dir(Calls) if name[0] != "_"} - {*READERS})
    differences, kinds = [], Counter()
    with paths(tmp_path) as callers:
        node = callers["node"]
        likely = plausible(node)
        for method in (*READERS, *others):
            rng = random.Random(f"{seed} {method}")  # A new method changes no other's arguments.
            for example in range(examples):
                arguments = generated(rng, method, likely, odd=example % 2)
                seen = {
                    path: outcome(api, node, method, arguments, f"p{n}{method}{example}")
                    for n, (path, api) in enumerate(callers.items())
                }
                kinds[seen["node"].split()[0]] += 1
                if len({*seen.values()}) > 1:
                    given = {each.name: value for each, value in arguments.items()}
                    differences.append(f"{method} {given!a:.300}")
                    differences += [f"  {path} {found:.600}" for path, found in seen.items()]
                if not arguments and len(inspect.signature(getattr(Calls, method)).parameters) == 1:
                    break
    assert not differences, "\n".join(differences)
    # No method sends these; see tests/repl, test_many_waits.py and tests/runtime/remote.
    # A server takes `StartMany` apart, and executes a `Start` for each item.
    assert executed == {*OPERATIONS} - {KeptEvents, Mailbox, StartMany, WaitForAny, Work}
    assert min(kinds["returns"], kinds["raises"]) > kinds.total() / 4, kinds

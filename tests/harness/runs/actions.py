"""What callers and operators do. Each action makes public calls, and checks the laws that apply at that moment."""

from __future__ import annotations

import asyncio
from dataclasses import asdict, replace
from datetime import timedelta

from raftoral import WorkflowFailed
from tests.harness.runs import verdicts
from tests.harness.runs.checks import accounting, advice, agreement, deletion, labels, restarts
from tests.harness.runs.flows import FLOW
from tests.harness.runs.record import is_within
from tests.harness.runs.services import SECRET
from tests.harness.runs.story import ON_DEMAND

EXPIRY_S = 20
"""How long it takes at most until a run that has ended is purged."""

ACTIONS = {}
"""For each name, the function and the test for the runs that can take the action."""


def performs(*names, on=None):
    """Register an action. With ``on``, it also gets the id of a run, usually of one whose view passes that test."""

    def register(function):
        ACTIONS.update(dict.fromkeys(names, (function, on)))
        return function

    return register


def _is_live(view):
    return not view.ended


def _is_stopped(view):
    return view.status in ("paused", "parked")


def _is_unsuccessful(view):
    return view.ended and view.status != "completed"


def _waits_for_callback(view):
    return not view.ended and any(each.kind == "callback" for each in view.standing)


def _compensations(view):
    return [each.path for each in view.standing if "undo/" in each.path and not view.ended]


def _options(action, *names):
    return {name: action[name] for name in names if name in action}


# ------------------------------------------------------------------ messages
@performs("signal", on=_is_live)
async def signal(player, action, run):
    """Send the signal ``name``."""
    name, payload = action.get("name", "a"), player.payload()
    message_id = action.get("id", f"m{len(player.record.requests)}")
    call = player.node.signal(run, name, payload, id=message_id, **_options(action, "by"))
    fields = {"name": name, "payload": payload, "message_id": message_id}
    await player.ask("signal", run, call, action=action, **fields)


def _start_of(player, run):
    number = int(run[1:]) if run[0] == "r" and run[1:].isdecimal() else 0
    return {
        "start": FLOW,
        "input": player.input(number),
        "labels": labels.repeated(run),
        **player.place(number),
    }


@performs("signal_with_start", on=lambda view: "/" not in view.id)
async def signal_with_start(player, action, run):
    """Send the signal ``name`` with a start, perhaps on a ``version``, and perhaps to an ``absent`` run."""
    run = "w" if action.get("absent") or run == ON_DEMAND else run
    name, payload, before = action.get("name", "a"), player.payload(), await player.show(run)
    message_id = action.get("id", f"m{len(player.record.requests)}")
    options = _start_of(player, run) | _options(action, "by", "version")
    call = player.node.signal(run, name, payload, id=message_id, **options)
    fields = {"name": name, "payload": payload, "message_id": message_id}
    request = await player.ask("signal", run, call, action=action, before=before, **fields)
    restarts.check_signal(player, request, await player.show(run))


@performs("update", on=_is_live)
async def update(player, action, run):
    """Send the update ``name``, which the handler refuses if it is ``unwelcome``. The story does not wait."""

    async def send():
        options = _options(action, "id", "by", "timeout")
        call = player.node.update(run, name, payload, returns=str, **options)
        await player.ask("update", run, call, action=action, name=name, payload=payload)

    name, payload = action.get("name", "u"), player.payload() + "!" * ("unwelcome" in action)
    player.spawn(send())
    await asyncio.sleep(0.002)


@performs("submit", on=_is_live)
async def submit(player, action, run):
    """Like `update`, under an id that is sent again later. It may have a ``start``, and ``wait`` for less."""
    if "start" in action and (action.get("absent") or "/" in run or run == ON_DEMAND):
        run = "w"
    payload = player.payload() + "!" * ("unwelcome" in action)
    player.spawn(_submit(player, action, run, payload))
    await asyncio.sleep(0.002)


async def _submit(player, action, run, payload):
    name, message_id = action.get("name", "l"), payload.replace(SECRET, "submit").rstrip("!")
    options = _options(action, "timeout", "wait")
    if "start" in action:
        options |= _start_of(player, run) | _options(action, "version", "queue", "key", "priority")
    call = player.node.update(run, name, payload, id=message_id, returns=str, **options)
    fields = {"name": name, "payload": payload, "message_id": message_id}
    await player.ask("submit", run, call, action=action, **fields)


@performs("resubmit")
async def resubmit(player, action):
    """Send each submitted update again. To ``fetch`` its outcome, omit its options."""
    sent = {each.payload: each for each in player.record.requests if each.do == "submit"}
    for each in sent.values():
        if "fetch" in action:
            await _submit(player, {"name": each.name}, each.run, each.payload)
        else:
            player.spawn(_submit(player, each.action, each.run, each.payload))
            await asyncio.sleep(0.002)


@performs("complete", "reject", "beat", on=_waits_for_callback)
async def callback(player, action, run, token=None):
    """Use the token of one of a run's callbacks; ``who`` also counts these, from the newest one."""
    node, do = player.node, action["do"]
    tokens = [each for each in player.services.tokens if each.run == run]
    if not tokens:
        return
    token, payload = token or tokens[-1 - action.get("who", 0) % len(tokens)], player.payload()
    before = await player.history(token.run)
    if do == "complete":
        call = node.complete_callback(token.token, payload)
    elif do == "reject":
        call = node.fail_callback(token.token, WorkflowFailed("Rejected", payload))
    else:
        call = node.beat_callback(token.token)
    request = await player.ask(do, token.run, call, name=token.path, payload=payload)
    accounting.check_callback(player, request, before)


# ------------------------------------------------------------------ controlling runs
@performs("cancel", "terminate", "pause", on=_is_live)
@performs("resume", on=_is_stopped)
async def control(player, action, run):
    """Cancel, terminate, pause or resume a run."""
    do, before = action["do"], await player.show(run)
    options = _options(action, "reason", "by")
    children = await accounting.children_of(player, run) if do == "pause" else {}
    call = getattr(player.node, do)(run, request=action.get("id"), **options)
    request = await player.ask(do, run, call, action=action, before=before)
    if children:
        accounting.check_children(
            player, request, children, await accounting.children_of(player, run)
        )
    await advice.check_offer(player, request)
    accounting.check_effect(player, request, await player.show(run))


@performs("skip", on=_compensations)
async def skip(player, action, run):
    """Skip the first compensation that a run waits for."""
    before = await player.show(run)
    for path in _compensations(before)[:1] if before else ():
        options = _options(action, "reason", "by")
        call = player.node.skip(run, path, request=action.get("id"), **options)
        await player.ask("skip", run, call, action=action, before=before, name=path)


@performs("resolve", on=lambda view: view.holds or _compensations(view))
async def resolve(player, action, run):
    """Give a true verdict on a held step, or else on a compensation; see `tests.harness.runs.verdicts`."""
    if (view := await player.show(run)) and view.holds:
        await verdicts.resolve(
            player, action, view, view.holds[action.get("who", 0) % len(view.holds)]
        )
    elif view and (paths := _compensations(view)):
        await verdicts.resolve_compensation(player, action, view, paths[0])


@performs("retry", on=_is_unsuccessful)
async def retry(player, action, run):
    """Retry a run, perhaps on a ``version``. A ``dry_run`` comes first; ``twice`` repeats it for its generation."""
    before = await player.show(run)
    options = _options(action, "new_keys", "by", "version", "other_undo")
    if before and action.get("dry_run"):
        await player.ask("dry_run", run, player.node.retry(run, dry_run=True, **options))
        accounting.check_dry_run(player, before, after := await player.show(run))
        before = after
    if before and action.get("twice"):
        options["generation"] = before.generation
    call = player.node.retry(run, **options)
    request = await player.ask("retry", run, call, action=action, before=before)
    await advice.check_offer(player, request)
    if "version" in options:
        accounting.check_version_of_retry(player, request, await player.show(run))
    if "generation" in options and request.outcome == "ok":
        again = await player.ask("retry_again", run, player.node.retry(run, **options))
        accounting.check_repeat(player, request, again)


@performs("fork", on=lambda _: True)
async def fork(player, action, run):
    """Fork a run at a ``position``, perhaps onto another ``version``."""
    if before := await player.show(run):
        position = 1 + action.get("position", 0) % before.events
        new = f"f{len(player.record.requests)}"
        call = player.node.fork(run, position, new_id=new, **_options(action, "version"))
        await player.ask("fork", run, call, action=action, before=before, name=new)


@performs("delete", on=lambda view: view.ended and "/" not in view.id)
async def delete(player, action, run):
    """Delete a run, perhaps in a ``race`` with its retry. A ``dry_run`` comes first, and ``compact`` afterwards."""
    node, before = player.node, await player.archive.export_family(run)
    family = [view for view in before if is_within(view.id, run)]
    # A live run may end just before the deletion, and would then have no export.
    may_end = not (player.record.is_exact or all(view.ended for view in family))
    if action.get("dry_run") or may_end:
        request = await player.ask("check_delete", run, node.delete(run, dry_run=True))
        await _judge_deletion(player, request, before)
    if may_end:
        return
    options = {"request": action.get("id")}
    racers = []
    if "race" in action and family and family[0].id == run and _is_unsuccessful(family[0]):
        options["generation"] = family[0].generation
        racers.append(retry(player, {"do": "retry"}, run))

    async def send():
        for _ in range(action.get("race", 0)):
            await asyncio.sleep(0)
        return await player.ask("delete", run, node.delete(run, **options), action=action)

    request, *_ = await asyncio.gather(send(), *racers)
    accounting.is_repeat(player.record, request)
    await _judge_deletion(player, request, before)
    if request.outcome != "ok" or request.repeat:
        return
    if run == "r0":
        deletion.check_reserved(player, await player.ask("rejoin", run, player.start_run(0)))
    if action.get("compact") and (await player.ask("compact", "", node.compact())).outcome == "ok":
        deletion.check_erased(player, run)


async def _judge_deletion(player, request, before):
    after = await player.current_views()
    deletion.check_refusal(player, request, before, after)
    deletion.check_effect(player, request, before, after)


@performs("start_again", on=_is_unsuccessful)
async def start_again(player, action, _run):
    """Start ``r0`` again under a ``policy``."""
    before = await player.show("r0")
    call = player.start_run(0, request=action.get("id"), **_options(action, "policy"))
    request = await player.ask("start_again", "r0", call, action=action, before=before)
    accounting.check_policy(player, request)


@performs("reuse_id")
async def reuse_id(player, action):
    """Start ``r0`` again once it has expired, if a descendant outlives it. Its idempotency keys are new only then."""
    for _ in range(EXPIRY_S):
        await asyncio.sleep(1)
        views = [view for view in await player.views() if is_within(view.id, "r0")]
        if not any(_is_live(view) and view.id != "r0" for view in views):
            return
        if all(view.id != "r0" for view in views):
            await player.ask("start_again", "r0", player.start_run(0), action=action)
            accounting.check_reuse(player, await player.show("r0"), views)
            return


@performs("launch")
async def launch(player, action):
    """Start the workflow of ``r0`` under a new id, by one of the three ``call`` methods."""
    node, run = player.node, f"n{len(player.record.requests)}"
    generations, kept = player.input()
    named = {"generations": generations, "kept": kept}
    args, kwargs = ((), named) if action.get("named") else ((generations, kept), {})
    options = {"id": run, **_options(action, "version")}

    async def run_to_end():
        call = node.run(FLOW, *args, timeout=300, **kwargs, **options)
        await player.ask("run", run, call)

    if action.get("call") == "run":
        player.spawn(run_to_end())
        await asyncio.sleep(0.002)
        return
    before = await node.definitions()
    options |= {"request": f"start {run}", **_options(action, "policy")}
    if action.get("call") == "start":
        call = node.start(FLOW, *args, **kwargs, **options)
    else:
        call = node.start_run(FLOW, [generations, kept], **options)
    request = await player.ask("start", run, call, action=action)
    await agreement.check_version(player, request, before)


# ------------------------------------------------------------------ versions and queues
@performs("migrate", on=_is_live)
async def migrate(player, action, run):
    """Move a run to a ``version``, by default 2."""
    action, before = {"version": 2, **action, "id": None}, await player.show(run)
    call = player.node.migrate(
        run, action["version"], **_options(action, "other_undo", "as_new", "dry_run")
    )
    request = await player.ask("migrate", run, call, action=action, before=before)
    accounting.check_effect(player, request, await player.show(run))
    return request


@performs("deploy")
async def deploy(player, _action):
    """Deploy version 2."""
    player.workflows[2] = player.second_version
    await player.ask("deploy", "", player.node.deploy(player.second_version))


@performs("canary")
async def canary(player, action):
    """Give version 2 a ``percent`` of new runs, perhaps with a failure ``limit``, by one of three calls."""
    node, share = player.node, {"percent": action.get("percent", 50)}
    if action.get("limit"):
        share |= {"max_failed": 10, "min_runs": 1}
    if action.get("call") == "set_version":
        await deploy(player, action)
        call = node.set_version(FLOW, 2, "active", by="ann", note="a canary", **share)
    elif action.get("call") == "deploy_all":
        newest = await player.ask("definition", "", node.definition(FLOW))
        checked = [newest.value.meaning_hash] if newest.outcome == "ok" else []
        share |= {"checked_against": checked, "by": "ann", "note": "a canary"}
        call = node.deploy_all([player.definition(player.second_version)], **share)
    else:
        call = node.deploy(player.second_version, **share)
    await player.ask("canary", "", call, action=action)
    await deploy(player, action)


@performs("amend")
async def amend(player, _action):
    """Correct version 1 under its live runs."""
    await player.ask("amend", "", player.amend())


@performs("set_version")
async def set_version(player, action):
    """Change the ``state`` of a ``version``; activating version 1 is a rollback."""
    call = player.node.set_version(FLOW, action.get("version", 1), action.get("state", "active"))
    await player.ask("set_version", "", call, action=action)


@performs("set_queue")
async def set_queue(player, action):
    """``hold`` a ``queue``, or give it the story's limits again. ``flip`` reverses its fairness."""
    queue = player.queues[action.get("queue", "steps")]
    limits = replace(queue, concurrency=0) if action.get("hold") else queue
    limits = replace(limits, fair=not queue.fair) if action.get("flip") else limits
    call = player.node.set_queue(**asdict(limits), request=action.get("id"))
    request = await player.ask("set_queue", "", call, action=action)
    await accounting.check_queue(player, request, limits)


# ------------------------------------------------------------------ schedules
@performs("pause_schedule", "resume_schedule")
async def control_schedule(player, action):
    """Pause or resume the schedule."""
    do = action["do"]
    call = getattr(player.node, do)("s", request=action.get("id"), **_options(action, "reason"))
    await accounting.check_schedule(player, await player.ask(do, "", call, action=action))


@performs("put_schedule")
async def put_schedule(player, _action):
    """Replace the schedule."""
    if "schedule" in player.story:
        await player.ask("put_schedule", "", player.put_schedule())


@performs("trigger_schedule")
async def trigger_schedule(player, _action):
    """Fire the schedule now."""
    await player.ask("trigger_schedule", "", player.node.trigger_schedule("s", at=player.now()))


@performs("backfill_schedule")
async def backfill_schedule(player, _action):
    """Fire the schedule for the last five seconds."""
    now = player.now()
    call = player.node.backfill_schedule("s", now - timedelta(seconds=5), now)
    await player.ask("backfill_schedule", "", call)


# ------------------------------------------------------------------ the node, and reading
@performs("crash", "restart")
async def restart(player, action):
    """Crash or stop the node, and start it after ``down`` seconds."""
    await player.restart(crash=action["do"] == "crash", down=action.get("down", 0))


@performs("query", on=lambda _: True)
async def query(player, _action, run):
    """Query a run."""
    await agreement.check_queries(player, run)


@performs("look")
async def look(player, _action):
    """Compare lists and counts with the runs."""
    await agreement.check_listings(player)


@performs("survey")
async def survey(player, _action):
    """Compare all other ways to read with each other."""
    await agreement.check_readers(player)

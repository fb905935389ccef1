"""Finds the `.rwf` versions in use that call other workflows, and compares those calls with their targets.

`order`, written in the `.rwf` language, calls the child `invoice` with a `total`. A deploy then changes `invoice` to
take an `amount`. Each file is valid by itself, so the mismatch would show only when an order reaches that call. So a
deploy compares the calls that the new code makes, and those that versions in use make of it.
`raftoral.registry.child_calls` compares one call. This module finds the calls, and a node that can compare them.

A version is *in use* if it gets a share of the new runs, has a schedule or live runs, or if a version in use starts it.
The cluster stores no types of Python workflows and activities. Only a node with their code knows those, so other nodes
send it the calls to compare.

The same goes for the activities that a `.rwf` file declares: a deploy compares them with their Python functions. The
module also lists a workflow's callers, and logs warnings when a node starts or a called version is retired.

A *difference* between a call and its target refuses new code that makes the call. A *caution*, such as that no node has
the target's code, only warns.

Group 0, which is on every node, has the `catalog` of deployed versions; its state is the ``topology``. A version's
``ir`` is its compiled code.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.errors import Unavailable
from raftoral.interface.call_views import CallerView, CallWarningView
from raftoral.interface.peer_records import read_response
from raftoral.lang.calls import (
    ACTIVITY_DIFFERS,
    Call,
    Caller,
    activity_calls,
    allowed_in,
    calls_of,
    children_of,
    unit_of,
)
from raftoral.machines.records import runs
from raftoral.registry import catalog
from raftoral.replay import topic_ids
from raftoral.runtime.base.routing import retry_unavailable
from raftoral.runtime.execution.preload import off_loop, preload
from raftoral.runtime.execution.replays.guard import TRIAL, TooSlow
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from raftoral.kv import Reader
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.replays.guard import Guard
    from raftoral.runtime.schedules.schedules import Schedules
    from raftoral.runtime.visibility.counts import Counts

log = OwnLogger("raftoral.node")

T = TypeVar("T")
R = TypeVar("R")
Key = tuple[str, int]
"""A workflow's name and version."""

COUNT_TIMEOUT_S: Final = 3.0
"""A deploy needs only group 0, so it must not wait long for the others."""


class CallChecks:
    """One node's checks of calls. Call all methods on the node's loop."""

    def __init__(
        self, routing: Routing, counts: Counts, schedules: Schedules, loader: Loader, guard: Guard
    ) -> None:
        self._routing = routing
        self._counts = counts
        self._schedules = schedules
        self._loader = loader
        self._guard = guard
        self._calls_method = routing.serve_plain("definition.calls", self._serve_calls)

    # -------------------------------------------------------------- callers
    async def callers(self) -> list[CallerView]:
        """Return the versions in use that start children. Raises `Unavailable`."""
        return [
            CallerView(each.name, each.version, live, [f"{name}@{n}" for name, n in children])
            for each, live in await self._in_use(catalog.names(self._routing.topology))
            if (children := children_of(each.ir))
        ]

    async def callers_of(self, name: str) -> list[Caller]:
        """Return the versions in use that call a workflow, with only those calls. Raises `Unavailable`."""
        found = []
        for caller in await self._with_calls(await self._in_use([name])):
            calls = [each for each in caller.calls if each.name == name]
            earlier = [n for child, n in self._earlier_children(caller) if child == name]
            if calls or earlier:
                found.append(Caller(caller.name, caller.version, calls, caller.live_runs, earlier))
        return found

    def _earlier_children(self, caller: Caller) -> set[Key]:
        """Return the children that a version called before it was *amended*, which replaces its code.

        Its live runs may still have that earlier code. ``amends`` lists the hashes of the earlier revisions.
        """
        topology, name, version = self._routing.topology, caller.name, caller.version
        current = catalog.find(topology, name, version) if caller.live_runs else None
        earlier_hashes = current.amends if current else ()
        revisions = (catalog.revision(topology, name, version, each) for each in earlier_hashes)
        return {child for each in revisions if each for child in children_of(each.ir)}

    async def _in_use(self, names: Collection[str]) -> list[tuple[Definition, int]]:
        """Return the `.rwf` versions in use that may call one of these workflows, each with its number of live runs."""
        # A topic is a workflow whose name has a prefix. A source names the topic without it.
        written = (each.removeprefix(topic_ids.PREFIX) for each in names)
        topology = self._routing.topology
        any_name = re.compile("|".join(map(re.escape, written)))
        code = {
            (each.name, each.version): each
            for each in (catalog.all_definitions(topology) if names else ())
            if each.kind == "rwf"
        }
        # Counting runs asks all groups, so first rule out the versions whose source has none of the names. One with
        # `amends` stays: its code was replaced, and the earlier code may have made the call.
        relevant = [
            key for key, each in code.items() if each.amends or any_name.search(each.source)
        ]
        if not relevant:
            return []
        roots, live = await self._roots(topology)
        # If all relevant versions are roots, they are known to be in use. Otherwise follow the calls of the roots.
        used = roots if roots.issuperset(relevant) else _reached(roots, code.get)
        return [(code[key], live[key]) for key in relevant if key in used]

    async def _roots(self, topology: Reader) -> tuple[set[Key], Counter[Key]]:
        """Return the versions that are in use by themselves, and the number of live runs of each version.

        Those are the versions with live runs, a schedule, or a share of the new runs.
        """
        try:
            # `extend` adds the time for four round trips to the farthest node.
            async with asyncio.timeout(self._routing.extend(COUNT_TIMEOUT_S, trips=4)):
                counts = await self._counts.count(["status", "workflow", "version"], "")
                schedules = await self._schedules.listed()
        except TimeoutError:
            raise Unavailable("a group does not respond, so its runs are not counted") from None
        live: Counter[Key] = Counter()
        for each in counts:
            if each.status in runs.LIVE:
                live[each.workflow, each.version] += each.runs
        # A schedule without a version gets 0, which matches no code.
        roots = {*live, *((each.spec.name, each.spec.version or 0) for each in schedules)}
        roots.update(key for key, _ in catalog.encoded_in_use(topology))
        return roots, live

    async def _with_calls(self, versions: Sequence[tuple[Definition, int | None]]) -> list[Caller]:
        """Read the calls of some versions. Each comes with its number of live runs, or None if that is not known."""

        def read(version: tuple[Definition, int | None]) -> Caller:
            code, live = version
            return Caller(code.name, code.version, calls_of(code.ir, code.source), live)

        return await _compiled(read, versions)

    async def _in_job(self, function: Callable[[T], R], items: Sequence[T]) -> list[R]:
        """Map a function in a thread and under a time limit, since it may evaluate the application's annotations."""
        if not items:
            return []
        # Import this first, so that the import does not count against that limit.
        await preload("raftoral.registry.child_calls")
        try:
            # The guard enforces the limit through the `watchdog`, and accounts for time by (kind of work, workflow,
            # version). This work belongs to no single workflow.
            return await self._guard.run_job(
                (TRIAL, "", 0), lambda watchdog: [*map(function, watchdog.each(items))]
            )
        except TooSlow as error:
            raise Unavailable(f"the comparison {error.reason}") from None

    # -------------------------------------------------------------- comparisons
    async def check(
        self, definitions: Sequence[Definition], trusts_peers: bool = True
    ) -> list[CallWarningView]:
        """Compare the calls of workflows that are about to be deployed, and the calls that others make of them.

        Without ``trusts_peers``, a difference from another node's function only warns, since a rollout may be replacing
        that function.
        """
        given = {(each.name, each.version): each for each in definitions}
        topology, warnings = self._routing.topology, list[CallWarningView]()
        changed = self._changed(given)
        try:
            # First the calls that the new code makes, and those of the versions that it starts.
            arriving = _reached(given, lambda key: given.get(key) or catalog.find(topology, *key))
            callers = await self._with_calls([(each, None) for each in arriving.values()])
            warnings += await self._compare(
                callers, given, select=lambda _: True, trusts_peers=trusts_peers
            )
            warnings += await self._compare_activities(
                [each for each in definitions if each.kind == "rwf"], trusts_peers=trusts_peers
            )
            # Then the calls that the other versions in use make of the changed ones.
            in_use = await self._in_use({name for name, _ in changed})
            # The calls of those in `arriving` have been compared above.
            others = [
                (code, live) for code, live in in_use if (code.name, code.version) not in arriving
            ]
            callers = await self._with_calls(others)
            warnings += await self._compare(callers, given, select=changed.__contains__)
        except Unavailable as error:
            warnings.append(CallWarningView("", f"not all calls are checked: {error}"))
        return warnings

    def _changed(self, given: Mapping[Key, Definition]) -> set[Key]:
        """Return the `.rwf` versions in ``given`` that are new, or whose code has another hash than the deployed."""
        topology = self._routing.topology
        return {
            key
            for key, each in given.items()
            if each.kind == "rwf"
            and each.meaning_hash != getattr(catalog.find(topology, *key), "meaning_hash", "")
        }

    async def _compare_activities(
        self, definitions: Sequence[Definition], *, trusts_peers: bool
    ) -> list[CallWarningView]:
        """Compare the activities that `.rwf` workflows declare with this node's functions, or else a peer's."""

        def read(code: Definition) -> Caller:
            # A comment in the source can allow a declaration to differ.
            calls = activity_calls(unit_of(code.ir), allowed_in(code.source, ACTIVITY_DIFFERS))
            return Caller(code.name, code.version, [*calls])

        callers = await _compiled(read, definitions)
        distinct = [*{call: None for caller in callers for call in caller.calls}]
        results, doubtful = await self._compare_each(distinct, self._compare_here, trusts_peers)
        return [
            _view(call.name, caller, call, found, is_doubtful=call in doubtful)
            for caller in callers
            for call in caller.calls
            if (found := results[call])
        ]

    def on_start(self) -> None:
        """Log, in the background, how the `.rwf` calls in use differ from the Python workflows that they call.

        The workflows that this node starts with are left out, since the check of its code has compared those.
        """
        # A storage-only node runs no application.
        if self._routing.node not in self._routing.storage_only:
            self._guard.spawn(self._log_python_targets())

    async def _log_python_targets(self) -> None:
        async def compare() -> list[CallWarningView]:
            deployed = catalog.all_definitions(self._routing.topology)
            python_names = {each.name for each in deployed if each.kind == "python"}
            # `newest_versions` has the names of the workflows in this node's own code.
            names = python_names - self._loader.registry.newest_versions.keys()
            callers = await self._with_calls(await self._in_use(names))
            return await self._compare(callers, {}, lambda key: key[0] in names)

        for each in await retry_unavailable(compare):
            log.warning("%s", each.message)

    async def log_callers(self, name: str, version: int, state: str) -> None:
        """Log the callers of a version that has just been retired or removed."""
        with suppress(Unavailable):
            for each in await self.callers():
                if f"{name}@{version}" in each.calls:
                    log.warning("%s still calls %s@%d, which is %s", each, name, version, state)

    async def _compare(
        self,
        callers: Iterable[Caller],
        given: Mapping[Key, Definition],
        select: Callable[[Key], bool],
        *,
        trusts_peers: bool = True,
    ) -> list[CallWarningView]:
        """Return the warnings for the calls whose targets ``select`` accepts.

        ``given`` has the versions that are about to be deployed. A call is compared with those in preference to the
        deployed ones. ``trusts_peers`` is as in `check`.
        """
        topology = self._routing.topology
        calls = [
            (caller, self._pinned(each, given))
            for caller in callers
            for each in caller.calls
            # A comment in the source has allowed this call to differ.
            if not each.is_allowed
        ]
        # Each call once, in order. Its `target` is the name and version that it calls.
        distinct = [*{call: None for _, call in calls if select(call.target)}]
        targets = {
            each.target: given.get(each.target) or catalog.find(topology, *each.target)
            for each in distinct
        }
        # The names from which the message for an unknown target can suggest one.
        known = [*given]
        if None in targets.values():
            known += ((each.name, each.version) for each in catalog.all_definitions(topology))

        def compare(call: Call) -> list[str] | None:
            """Return a call's differences; None if a peer with the target's Python code must compare it."""
            from raftoral.registry import child_calls

            if (target := targets[call.target]) is None:
                return [child_calls.unknown_target(call, known, "the cluster")]
            if target.kind == "rwf":
                return child_calls.differences(call, unit_of(target.ir))
            # The target is a Python workflow. If it is only about to be deployed, its types are known to the process
            # that deploys it, and are not in `given`. So nothing is compared here.
            return [] if call.target in given else self._compare_here(call)

        results, doubtful = await self._compare_each(distinct, compare, trusts_peers)
        return [
            _view(f"{call.name}@{call.version}", caller, call, found, is_doubtful=call in doubtful)
            for caller, call in calls
            if (found := results.get(call))
        ]

    async def _compare_each(
        self, calls: Sequence[Call], compare: Callable[[Call], list[str] | None], trusts_peers: bool
    ) -> tuple[dict[Call, list[str] | None], Collection[Call]]:
        """Return the differences of each call, and the calls whose differences only warn (see `check`).

        Each call is compared here. If ``compare`` returns None, this node lacks the target, and the peers are asked.
        """
        results = dict(zip(calls, await self._in_job(compare, calls), strict=True))
        of_peers = await self._ask_peers([call for call in calls if results[call] is None])
        results |= of_peers
        return results, () if trusts_peers else of_peers

    def _pinned(self, call: Call, given: Iterable[Key]) -> Call:
        """Return the call with a version, if it names none.

        That is the newest among the versions that take new runs and those in ``given``. If none takes new runs, all
        deployed versions count.
        """
        if call.version:
            return call
        topology = self._routing.topology
        taking_new_runs = [*catalog.shares(topology, call.name)]
        versions = taking_new_runs or catalog.version_numbers(topology, call.name)
        versions += [version for name, version in given if name == call.name]
        return replace(call, version=max(versions, default=0))

    def _compare_here(self, call: Call) -> list[str] | None:
        """Compare a call with this node's function; None if it has none."""
        from raftoral.registry.child_calls import differences

        registry = self._loader.registry
        # The verb "compute" calls an activity, and any other a workflow.
        is_here = (
            call.name in registry.activities
            if call.verb == "compute"
            else call.target in registry.workflows
        )
        return differences(call, registry) if is_here else None

    async def _serve_calls(self, calls: list[Any]) -> Any:
        """Compare calls for a peer, and return ``[differences of each call..., positions of the cautions]``.

        A call's item is None if this node lacks its target. A `Caution` is a subclass of `str`, and that class is lost
        on the wire. So the last item says which results consist only of cautions. In
        ``[["a difference"], None, ["a caution"], [2]]``, it is the third.
        """
        from raftoral.registry.child_types import are_cautions

        found = await self._in_job(
            self._compare_here, [read_response(Call, each) for each in calls]
        )
        cautions = [at for at, each in enumerate(found) if each and are_cautions(each)]
        return [*(each and [*map(str, each)] for each in found), cautions]

    async def _ask_peers(self, calls: Sequence[Call]) -> dict[Call, list[str]]:
        """Compare calls on the nodes that have their targets, and return the longest result for each."""
        if not calls:
            return {}
        from raftoral.registry.child_types import Caution

        responses = await self._calls_method.on_all([*map(asdict, calls)])
        # A node that has not responded may have a target that the others lack.
        is_complete = len(responses) == len(self._routing.nodes())
        # A response has one item for each call, None if that node lacks the target. The positions of the cautions
        # follow.
        cautions = {node: each[len(calls)] for node, each in responses.items()}
        results: dict[Call, list[str]] = {}
        for at, call in enumerate(calls):
            # The result of each node that has the target.
            known: list[list[str]] = [
                [*map(Caution, each[at])] if at in cautions[node] else each[at]
                for node, each in responses.items()
                if each[at] is not None
            ]
            is_draft = catalog.state_of(self._routing.topology, *call.target).state == catalog.DRAFT
            is_on_no_node = not known and is_complete
            is_workflow = call.verb != "compute"
            # Missing code is expected of a *draft*: a Python version that waits for its code to reach enough nodes.
            if is_on_no_node and is_workflow and not is_draft:
                text = "no node has its code, so those runs park; keep that version in the registry"
                known = [[Caution(text)]]
            # Nodes may have different code during a rollout. Keep the result with the most findings.
            results[call] = max(known, key=len, default=[])
        return results


async def _compiled(read: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Map a function that may compile a source. That is not the application's code, so no watchdog limits it."""
    return await off_loop(lambda: [*map(read, items)]) if items else []


def _view(
    target: str, caller: Caller, call: Call, found: list[str], *, is_doubtful: bool
) -> CallWarningView:
    """Return the warning for a call's findings. It refuses the caller, unless they are doubtful or only cautions."""
    from raftoral.registry.child_types import are_cautions

    is_refused = not (is_doubtful or are_cautions(found))
    # The last field names the version that this finding refuses; empty if it only warns.
    return CallWarningView(target, caller.warning(call, found), caller.label if is_refused else "")


def _reached(
    roots: Iterable[Key], find: Callable[[Key], Definition | None]
) -> dict[Key, Definition]:
    """Return the `.rwf` versions among ``roots``, and those that these start, directly or not."""
    reached: dict[Key, Definition] = {}
    todo = [*roots]
    for key in todo:  # The list grows meanwhile.
        if key not in reached and (code := find(key)) and code.kind == "rwf":
            reached[key] = code
            todo += children_of(code.ir)
    return reached

"""Warns, before live runs move to other code, of the steps in doubt and the unread messages that this affects.

These moves are allowed, so nothing here changes a command's result. Only a node has a run's payloads and its own
Python code: what depends on those is a guess here, and exact in the node's log.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from raftoral.cli.shared.options import print_error
from raftoral.errors import RaftoralError, ResultExpired, UnknownRun
from raftoral.lang.differences import changed_messages
from raftoral.lang.verify import decode as decode_unit
from raftoral.registry.app import Registry
from raftoral.registry.definition import Definition, python_definition
from raftoral.registry.schemas import schemas_of
from raftoral.replay.errors.failures import outcome_of_failure
from raftoral.replay.history import AttemptFailed, decode
from raftoral.runtime.execution.replays.watchdog import Watchdog
from raftoral.testing.histories import check_history

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.client.clients import Client
    from raftoral.interface.views import HistoryView, RunView
    from raftoral.replay.effects import Workflow

STEP_LIMIT_S: Final = 5.0


class MoveWarnings:
    """The warnings for the runs of one workflow that may move to ``code``."""

    def __init__(self, http: Client, code: Workflow[..., Any] | Definition) -> None:
        self._http, self._code = http, code
        self._new = code if isinstance(code, Definition) else python_definition(code)
        self._changed: dict[int, list[tuple[str, str]]] = {}
        """For each version that runs leave, the nouns and the names of the messages that ``code`` changes."""

    def report(self, run: RunView, history: HistoryView | None, found: Iterable[str] = ()) -> None:
        """Print the warnings for a run, after those that a replay of its ``history`` has ``found``."""
        warnings = [*found]
        if history is not None and "python" in (history.kind, self._new.kind):
            warnings = warnings or [*_steps_in_doubt(run, history)]
        try:
            warnings += self._unread(run)
        except (ResultExpired, UnknownRun):
            return
        except Exception as error:  # Schemas come from the application's models, which may raise.
            warnings.append(f"its unread messages are not checked: {error}")
        for warning in warnings:
            print_error(f"warning: if run {run.id} moves to {self._new}: {warning}")

    def _unread(self, run: RunView) -> list[str]:
        if run.version not in self._changed:
            self._changed[run.version] = []  # Report an error only once.
            self._changed[run.version] = self._changed_since(run.version)
        changed = self._changed[run.version]
        unread = self._http.show(run.id).unread if changed else []
        return [
            f"its unread {noun} `{name}` may never be received, because the new code changes or removes it"
            for noun, name in changed
            if any(each.startswith(f"{noun} {name} (") for each in unread)
        ]

    def _changed_since(self, version: int) -> list[tuple[str, str]]:
        http, new = self._http, self._new
        old = http.definition(new.name, version)
        if old.kind == new.kind == "rwf":
            return changed_messages(decode_unit(old.ir), decode_unit(new.ir))
        if not isinstance(self._code, Definition):
            schemas = schemas_of(new, Registry(workflows=[self._code], lint=False))._asdict()
        elif new.kind == "rwf":
            schemas = schemas_of(new, Registry())._asdict()
        else:
            schemas = http.describe(new.name, new.version).schemas
        return _changed_schemas(http.describe(new.name, version).schemas, schemas)


def warn_before_migration(http: Client, runs: Iterable[RunView], version: int) -> None:
    """Print the warnings for a migration. It reads the histories only of runs that have a failed attempt."""
    targets: dict[str, tuple[Definition, MoveWarnings]] = {}
    errors: list[str] = []
    for run in (each for each in runs if each.version != version):
        try:
            if run.name not in targets:
                new = http.definition(run.name, version)
                targets[run.name] = new, MoveWarnings(http, new)
            new, warnings = targets[run.name]
            with suppress(ResultExpired, UnknownRun):
                history = http.history(run.id) if any(each.error for each in run.standing) else None
                found: tuple[str, ...] = ()
                if history is not None and new.kind == "rwf":
                    found = _replay_warnings(history, new, run)
                warnings.report(run, history, found)
        except RaftoralError as error:  # A migration needs neither the scope `values` nor the keys.
            errors.append(f"{run.id}: {error}")
    if errors:
        print_error(
            f"warning: unknown outcomes and unread messages are not checked for {len(errors):,} of the runs, "
            f"such as {errors[0]}"
        )


def _replay_warnings(history: HistoryView, new: Definition, run: RunView) -> tuple[str, ...]:
    watchdog = Watchdog(STEP_LIMIT_S)
    watchdog.start()
    try:
        return check_history(history, new, run, watchdog).warnings
    finally:
        watchdog.stop()


def _steps_in_doubt(run: RunView, history: HistoryView) -> Iterator[str]:
    """Describe each open step with an unknown outcome, for when the two calls cannot be compared."""
    failing = {step.path for step in run.standing if step.error}
    events = map(decode, history.events if failing else ())
    errors = {each.path: each.error for each in events if isinstance(each, AttemptFailed)}
    for path in sorted(failing & errors.keys()):
        if outcome_of_failure(errors[path]).may_have_effect:
            yield (
                f"step `{path}` has an unknown outcome; with other arguments it may return the earlier result, "
                "and with another name it may do its work twice"
            )


def _changed_schemas(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the messages that are removed, or whose schema may differ. The arguments are `WorkflowView.schemas`."""
    has_other_types = old["components"] != new["components"]
    return [
        (noun, name)
        for noun in ("signal", "update")
        for name, schema in old[f"{noun}s"].items()
        if new[f"{noun}s"].get(name) != schema or (has_other_types and "$ref" in str(schema))
    ]

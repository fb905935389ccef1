"""Replays stored histories on the code of today, so that a change which breaks a live run is seen.

A history is an `.rhx` file: exported from a cluster (`raftoral history RUN --export FILE`), or saved
by a test (`Tested.save`).
"""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.errors import CorruptionError, NonDeterminismError, UnknownDefinition, UsageError
from raftoral.ids import RunId
from raftoral.lang import compile as language
from raftoral.registry.app import Registry
from raftoral.registry.definition import Definition
from raftoral.registry.python import check_started, start_python
from raftoral.replay.divergence import Divergence, explain, render
from raftoral.replay.history import RunStarted, check, decode
from raftoral.replay.interpreter import Replay, undone_otherwise
from raftoral.runtime.base.sealing import readable
from raftoral.runtime.execution.watchdog import StepTooLong
from raftoral.runtime.history.rhx import read_rhx

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from raftoral.replay.effects import Workflow
    from raftoral.replay.history import Event
    from raftoral.replay.scheduler import Begin, Body
    from raftoral.runtime.views import HistoryView
    from raftoral.security.keys import Codec

_UNWATCHED: Final = nullcontext()

Code: TypeAlias = "Workflow[..., Any] | Registry | Definition | None"
"""What a history is replayed on; None is the `.rwf` code that the history carries itself."""


def replay(path: str | Path, code: Code = None) -> None:
    """Require that ``code`` repeats the history in the file ``path``; pure, no activity is called.

    `AssertionError` says what was inserted, removed, moved, renamed or changed, with the table of
    both sides and the lines. `UsageError` for a file that is no history, or code that does not
    belong to it.
    """
    found = departure(load(path), code)
    if found is not None:
        told = "\n".join(render(found))
        raise AssertionError(f"the history in {path} does not fit the code\n{told}")


def load(path: str | Path, codec: Codec | None = None) -> HistoryView:
    """Return a stored history; `UsageError` if the file cannot be read or holds none.

    An encrypted one needs its ``codec``, or the key file in ``RAFTORAL_ENCRYPTION``.
    """
    try:
        view = read_rhx(Path(path).read_bytes())
        for data in view.events:
            check(decode(data))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except CorruptionError as error:
        raise UsageError(f"{path} is no history that can be read: {error}") from None
    return readable(view, codec)


def departure(view: HistoryView, code: Code = None) -> Divergence | None:
    """Return why ``code`` does not repeat a history; None if it does."""
    return explain(RunId(view.run_id), begin_of(chosen(view, code)), view.events)


def misfit(
    view: HistoryView, code: Code = None, watchdog: AbstractContextManager[None] = _UNWATCHED
) -> list[str]:
    """Return why a node could not go on with a run on ``code``, as lines; none if it could.

    This is the replay that a node does; what differs is looked for only if it fails. A started ``watchdog``
    ends code that computes without end, as on a node.
    """
    found_code = chosen(view, code)
    run_id, begin = RunId(view.run_id), begin_of(found_code)
    replay = Replay(run_id, begin, known=view.events)
    try:
        _check_input(found_code, decode(view.events[0]))
        with watchdog:
            replay.feed_all(view.events)
    except NonDeterminismError as error:
        try:
            with watchdog:
                found = explain(run_id, begin, view.events)
        except StepTooLong:
            found = None
        if found is None:
            return str(error).splitlines()
        first, *more = render(found)
        return [f"{first} ({found.line})" if found.line else first, *more]
    except StepTooLong:
        return ["the code computes without end between two steps"]
    except Exception as error:
        return [f"the replay fails: {type(error).__name__}: {error}"]
    finally:
        replay.close()
    return []


def _check_input(code: Workflow[..., Any] | Definition, first: Event) -> None:
    """Raise `InvalidInput` if the code takes another input than the run has."""
    if isinstance(first, RunStarted):
        if isinstance(code, Definition):
            language.decode_input(code.ir, first.input)
        else:
            check_started(code, first)


def undo_differs(view: HistoryView, code: Code) -> str:
    """Return which completed step of a run ``code`` would undo in another way than the run's own code does.

    Empty if there is none, or if a history of a Python workflow does not have that code with it.
    """
    if not view.ir or view.kind == "python":
        return ""
    run_id, replays = RunId(view.run_id), []
    for each in (chosen(view, None), chosen(view, code)):
        replays.append(Replay(run_id, begin_of(each), known=view.events))
        replays[-1].feed_all(view.events)
    found = undone_otherwise(*replays)
    for replay in replays:
        replay.close()
    return found


def begin_of(code: Workflow[..., Any] | Definition) -> Begin:
    """Return what starts a run of a workflow."""
    if isinstance(code, Definition):
        ir = code.ir

        def begin_rwf(started: RunStarted) -> Body:
            return language.start(ir, started.input, started)

        return begin_rwf
    workflow = code

    def begin(started: RunStarted) -> Body:
        return start_python(workflow, started)

    return begin


def chosen(view: HistoryView, code: Code) -> Workflow[..., Any] | Definition:
    """Return the code that a history belongs to; `UsageError` if it is another, or none is given."""
    carries_code = view.kind != "python" and bool(view.ir)
    if isinstance(code, Registry):
        found = code.workflows.get((view.name, view.version))
        if found is None and not carries_code:
            known = ", ".join(f"{name} version {number}" for name, number in code.workflows)
            raise UnknownDefinition(
                f"the application registers no workflow {view.name} version {view.version}; "
                f"it has {known or 'none'}"
            )
        code = None if carries_code else found
    if code is not None:
        if code.name != view.name:
            raise UsageError(f"run {view.run_id} is one of {view.name}, not of {code.name}")
        return code
    if not carries_code:
        raise UsageError(
            f"run {view.run_id} is one of the Python workflow {view.name} version {view.version}; "
            "give its workflow, or the registry that has it"
        )
    kept = (view.meaning_hash, "", view.source, view.ir)
    return Definition(view.name, view.version, "rwf", *kept)

"""Commands that write files, and the `expect` commands for scripts."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raftoral import system
from raftoral.errors import ResultExpired, UnknownRun, UsageError
from raftoral.runtime.history.rhx import exported, with_children, write_rhx
from raftoral_repl import words
from raftoral_repl.breakpoints import line_of, stops_at
from raftoral_repl.commands.table import Unexpected, command, number
from raftoral_repl.recording import test_of, untested
from raftoral_repl.redacting import redacted

if TYPE_CHECKING:
    from raftoral.runtime.views import HistoryView
    from raftoral_repl.commands.table import Output
    from raftoral_repl.session import Session


def _write(name: str, data: bytes, mode: str = "xb") -> None:
    try:
        with Path(name).open(mode) as file:
            file.write(data)
    except FileExistsError:
        raise UsageError(f"{name} exists; choose another name") from None
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write {name}: {getattr(error, 'strerror', error)}") from None


@command("record-test", '"TITLE" [FILE]')
def _record_test(session: Session, rest: str) -> Output:
    """Turn this history into a `test` block or a pytest function, check that it passes, and append it to FILE."""
    try:
        title, *files = system.split_words(rest)
    except ValueError:
        files = ["", ""]
    if len(files) > 1 or (
        files and not files[0].endswith(Path(session.trace.code.file).suffix or ".rwf")
    ):
        raise UsageError(
            'write: record-test "a title in quotes" FILE, with a file in the language of the run'
        )
    text = test_of(session.run.root, title, Path(files[0]) if files else None)
    if files:
        draft, was_saved = session.sources.draft, session.is_saved
        _write(files[0], text.encode(), "ab")
        if draft and session.is_saved and not was_saved and draft.path.endswith(".rwf"):
            draft.load()  # Only a test was added, so the open run needs no reload.
    yield words.Line(text.strip(), "source")
    yield words.Line(
        f"this test passes{''.join(f'; it is added to {each}' for each in files)}", "note"
    )
    if files and files[0].endswith(".rwf") and (ways := untested(files[0])):
        more = f" and {len(ways) - 3} more" * (len(ways) > 3)
        yield words.Line(f"no test reaches {', '.join(ways[:3])}{more}", "note")


@command("export", "FILE.rhx [--redact FIELD,...]")
def _export(session: Session, rest: str) -> Output:
    """Write this history and those of its children to a file.

    With --redact, the named fields, inputs and steps are replaced by dummy values and children are omitted. The
    history still replays.
    """
    file, option, names = (part.strip() for part in rest.partition("--redact"))
    if not file.endswith(".rhx") or (option and not names):
        raise UsageError("write: export FILE.rhx, or export FILE.rhx --redact card,email")
    trace = session.trace
    run_id, events = (
        redacted(trace, set(re.split(r"[\s,]+", names))) if names else (trace.run_id, trace.history)
    )
    view = exported(run_id, trace.code.definition, events, session.run.current.times)
    if session.run.view.stored and not names:
        if view.events != session.run.view.events:
            raise UsageError("this run is encrypted, and its fork would not be; add --redact FIELD")
        view = session.run.view
    if not names:
        view = with_children(view, partial(_exported_child, session))
    _write(file, write_rhx(view))
    below = len(getattr(view, "below", ()))
    yield f"{len(events):,} events written to {file}" + f", with {below:,} more runs" * bool(below)


def _exported_child(session: Session, run_id: str) -> HistoryView | None:
    """Return the history of a child for an export.

    For a recorded run it comes from the cluster or the opened export, so that an encrypted child stays encrypted.
    For a fork or a local run it is built from the session.
    """
    run = session.run
    if run.root.parent is None and not run.root.is_local:
        with suppress(UnknownRun, ResultExpired):
            if run.attached:
                return session.sources.cluster.history(run_id)
        return next((one for one in getattr(run.view, "below", ()) if one.run_id == run_id), None)
    for _, each in run.root.tree():
        if each.trace.run_id == run_id and each is each.newest:
            return exported(run_id, each.trace.code.definition, each.trace.history, each.times)
    return None


@command("script save", "FILE")
def _script(session: Session, file: str) -> Output:
    """Write the commands of this session to a file, for `raftoral debug --script`."""
    _write(file, "".join(f"{line}\n" for line in session.typed).encode())
    yield f"{len(session.typed)} commands written to {file}"


@command("expect", "EXPR")
def _expect(session: Session, text: str) -> Output:
    """Fail the script unless an expression is true here."""
    code = session.code
    if session.look(lambda scope: code.evaluate(text, scope).value is not True):
        variables = session.trace.stops[session.focus].variables if session.opened else {}
        seen = "".join(
            f"; {name} = {variables[name]}"
            for name in re.findall(r"\w+", text)
            if name in variables
        )
        raise Unexpected(f"this is not true{seen}")
    yield "ok"


@command("expect-stop", "break:N|LINE|KEY|raise|end")
def _expect_stop(session: Session, where: str) -> Output:
    """Fail the script unless the last move stopped at this location."""
    if found := re.fullmatch(r"(?:break|watch|catch):(\d+)", where):
        holds = found[1] in (str(which) for which, _ in session.hit)
    elif where in ("raise", "end"):
        holds = session.stop.kind == where
    else:
        holds = (session.stop.statement if line_of(where) else session.at) in stops_at(
            session.trace, where
        )
    if not holds:
        raise Unexpected(
            f"the run stands at {words.place(session.stop)}, after {session.stop.position} events"
        )
    yield "ok"


@command("expect-diverge", "[at N]")
def _expect_diverge(session: Session, rest: str) -> Output:
    """Fail the script unless the code diverges from this history (at event N, if given)."""
    at = session.trace.stops[-1].position
    wanted = number(rest.removeprefix("at").strip(), "an event") if rest else at
    if not session.trace.diverges:
        raise Unexpected("the code follows the whole history")
    session.run.current.may_diverge = True
    if wanted != at:
        raise Unexpected(f"it diverges at event {at}")
    yield "ok"

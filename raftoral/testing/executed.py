"""In a strict test, lint the project's functions as workflow code calls them.

Workflow code must be deterministic, and a lint checks the functions that it can find from the source. It cannot follow
a call such as ``handlers[kind](order)``. If that handler reads the clock, a replay may take another path. So a strict
test watches which functions really run, lints each, and reports the findings that the first lint has missed. Those are
*slips*: warnings that fail a strict test (`raftoral.advice.slips`).

The code is watched when it first executes, and not in a replay afterwards. Such a replay would miss some functions: one
behind a cache is not called again, and neither is the handler of an update that has changed nothing.

The calls are seen through `sys.setprofile`, which affects only one thread, and leaves `sys.settrace` to coverage tools
and debuggers. Throughout this file, ``home`` is the file that defines the workflow.
"""

from __future__ import annotations

import gc
import sys
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftoral.advice import slips
from raftoral.lint.check import function_of_code
from raftoral.lint.executed import missed_diagnostics, project_module
from raftoral.lint.rules import rule_of
from raftoral.registry import definition
from raftoral.replay.interpreter import Replay
from raftoral.replay.slips.direct_calls import DIRECT_CALL, is_allowed_in, workflow_stack
from raftoral.replay.slips.reporting import location_of, module_of, running_workflow

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import CodeType, FrameType

    from raftoral.lint.modules import Module
    from raftoral.replay.effects import Workflow


class ExecutedCode:
    """Watches the code of the ``workflows`` of one `World`, a test's in-memory cluster. The keys are their names."""

    def __init__(self) -> None:
        self.workflows: dict[str, Workflow[Any, Any]] = {}
        self._done: dict[int, CodeType] = {}
        """The code with nothing left to report, by `id`: code objects of different files can be equal."""
        self._reported: set[tuple[slips.Location, str]] = set()
        """The line and the lint code of each finding so far, so that it is reported once."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Lint the workflow code that the block executes."""
        # A thread has only one profile function. If it is ours, an outer block is watching already.
        if (profiler := sys.getprofile()) is not None:
            if profiler != self._on_event:
                slips.note(
                    "the lint of the executed code was skipped, because a profiler is active"
                )
            yield
            return
        collects = gc.isenabled()
        gc.disable()  # The finalizers of other code would run on the workflow's stack.
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(None)
            if collects:
                gc.enable()

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> None:
        """The profile function: check each called function, until nothing is left to report for it."""
        if event == "call" and id(code := frame.f_code) not in self._done and self._check(frame):
            self._done[id(code)] = code

    def _check(self, frame: FrameType) -> bool:
        """Report the findings in a frame's function. Return whether its later calls can be ignored."""
        # The function belongs to Raftoral, the standard library or pytest, for example.
        if location_of(frame) is None:
            return True
        # The frames from this one out to the engine's code that drives the workflow, innermost first.
        stack = workflow_stack(frame)
        # No workflow has called it this time, but one may later.
        if stack is None or (workflow := self.workflows.get(running_workflow())) is None:
            return False
        code, home = frame.f_code, Path(definition.location_of(workflow).file)
        module = _module(frame, home)
        # `missed_diagnostics` lints the function, and leaves out what the first lint has found.
        if module is None or not (found := missed_diagnostics(workflow, module, code)):
            return True
        # Suppose that the call came through a *fake*, a test's stand-in for real code, or through a *hook*, a function
        # that a library calls back. That is not reported. But keep watching, since the workflow may also call the
        # function directly.
        if any(_is_fake(each.f_code, workflow, home) for each in stack) or _is_hook(stack, home):
            return False
        callers = stack[1:]
        for diagnostic in found:
            line, _column = module.source.place(diagnostic.span.start)
            at = slips.Location(code.co_filename, line)
            rule = diagnostic.code
            # A comment such as `# raftoral: allow RPY10 because ...` allows the finding. It may be on this line, or at
            # one of the calls that lead here.
            is_allowed = slips.is_allowed(at, rule) or is_allowed_in(callers, rule)
            # The rule `DIRECT_CALL` forbids calling an activity as a plain function. The activity reports that itself
            # when it is called.
            if is_allowed or rule == DIRECT_CALL or (at, rule) in self._reported:
                continue
            self._reported.add((at, rule))
            first_hint = diagnostic.help[:1]
            finding = "; ".join((f"{diagnostic.message} ({rule})", *first_hint))
            message = f"it calls `{code.co_qualname}`, where {finding}. {slips.how_to_allow(rule)}"
            slips.warn(message, at, workflow=workflow.name)
        # A comment in a caller allows a finding only for calls from there. Another caller may lack such a comment, so
        # the function must then be checked again at its next call.
        return not any(is_allowed_in(callers, each.code) for each in found)


class WatchedReplay(Replay):
    """A replay whose code is linted. The handlers of updates run outside it, so `World.guarded` watches those."""

    executed: ExecutedCode

    def feed_all(self, history: Iterable[bytes]) -> None:
        """Process events, and lint the code that they resume."""
        with self.executed.watching():
            super().feed_all(history)


def _module(frame: FrameType, home: Path) -> Module | None:
    """Return the parsed module of a frame; None if that is not a part of the workflow's project."""
    return project_module(home, module_of(frame), Path(frame.f_code.co_filename))


def _is_fake(code: CodeType, workflow: Workflow[Any, Any], home: Path) -> bool:
    """Return whether code belongs to the tests. A test's file or folder may define the workflow too."""
    file = Path(code.co_filename)
    if file == home:
        # A function `fake_clock` inside `test_refund` has the qualified name "test_refund.<locals>.fake_clock". In the
        # workflow's own file, only such a function is a fake.
        outer, separator, _ = code.co_qualname.partition(".<locals>.")
        is_in_test = bool(separator) and outer.lower().startswith("test") and slips.is_test(file)
        # If `test_refund` defines the workflow too, its other functions may be the workflow's own helpers.
        return is_in_test and not workflow.function.__qualname__.startswith(outer)
    # Any other file is a fake if it is a test, or is in a folder `tests`. But if the workflow is in `tests/shop/`, then
    # `tests/shop/prices.py` is a part of it. So ignore the folders that contain the workflow's file too.
    folders = {each.name for each in file.parents if each not in home.parents}
    return slips.is_test(file) or not folders.isdisjoint({"test", "tests"})


def _is_hook(stack: list[FrameType], home: Path) -> bool:
    """Return whether the stack has a call from a library back into the project.

    Suppose that a workflow logs with a library that the lint forbids, and the user has allowed that line by a comment.
    The library calls the project's own log sink, which reads the clock. The comment is taken to cover the sink too.

    A decorated function is no hook: the library's wrapper may only be passing on the workflow's own call.
    """
    for callee, caller in pairwise(stack):
        module = _module(callee, home)
        # The callee is in the project (`module`), and the caller is outside it, in a module that the lint forbids
        # (`rule_of` returns the rule that does).
        if module and rule_of(module_of(caller)) and not _module(caller, home):
            function = function_of_code(module, callee.f_code)
            if function is None or not function.node.decorator_list:
                return True
    return False
